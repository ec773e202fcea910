//! What the `certificates` module last found out about the certificates of a Vault cluster.

use super::endpoint_name::EndpointName;
use crate::clock::UnixSeconds;
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::Finding;

/// The state of a cluster's certificate files, and of the certificates in use.
#[derive(Clone, Debug, Default)]
pub(crate) struct CertificateReport {
    /// Set while the certificate files have changed, but cannot be used.
    pub(super) reload_failure: Option<Finding>,
    /// How many times the client certificate in use has been replaced with a different one.
    pub(super) client_version: u64,
    pub(crate) client: Inspection,
    pub(super) servers: Vec<(EndpointName, Inspection)>,
}

/// The result of inspecting one certificate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inspection {
    /// `None` if no certificate has been seen.
    pub(crate) expires_at: Option<UnixSeconds>,
    /// Set if the certificate expires soon, or if TLS fails for new connections.
    pub(super) warning: Option<Finding>,
}

impl CertificateReport {
    /// Returns the result for the certificate of `endpoint`, if it has been inspected.
    pub(crate) fn server(&self, endpoint: &EndpointName) -> Option<&Inspection> {
        self.servers.iter().find(|(name, _)| name == endpoint).map(|(_, inspection)| inspection)
    }

    /// Returns the current and upcoming problems.
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        let server_warnings = self.servers.iter().flat_map(|(_, inspection)| &inspection.warning);
        let warnings = self.client.warning.iter().chain(server_warnings);
        let at_risk =
            warnings.map(|warning| warning.clone().with_kind(ProblemKind::CertificateAtRisk));
        self.reload_failure.clone().into_iter().chain(at_risk)
    }
}
