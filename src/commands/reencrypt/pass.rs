//! Makes one re-encryption pass over the *stale* objects: those that are not stored with the
//! current provider and encryption key.
//!
//! kube-apiserver encrypts an object on every write, so an empty PATCH is enough to re-encrypt the
//! object. This way, kube-apiserver sends no Secret to this command, and no concurrent change is
//! overwritten. Admission webhooks see the PATCH like any other update.
//!
//! A pass begins with the *rescue* of the objects whose key Vault has lost. Their only readable
//! copy is in the cache of a running kube-apiserver, so most precautions do not apply to them.
//! The exception is [`super::key_check`], which applies to every object.

mod batch;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use indicatif::{HumanBytes, HumanCount};
use tokio::time::{Instant, sleep};

use super::failure::{Cause, Denials, Failure};
use super::key_check::{Decision, KeyCheck};
use super::permissions::Permissions;
use super::space::{self, ASSUMED_PERCENT_IN_USE, DEFAULT_QUOTA, Reserve, Uncompacted};
use super::{Error, LOST_KEY_ADVICE, Limits, POLL_INTERVAL, REPORT_INTERVAL};
use crate::commands::control_plane::daemon_client::{self, DecryptOutcome, KeyTest, Plugin};
use crate::commands::control_plane::dek_verification;
use crate::commands::control_plane::discovery::Discovery;
use crate::commands::control_plane::expected::Expected;
use crate::commands::control_plane::inventory::{Category, Inventory};
use crate::commands::control_plane::kubernetes::{Client, PatchType};
use crate::commands::control_plane::node::LocalNode;
use crate::commands::control_plane::progress::{Activity, Progress};
use crate::commands::control_plane::scan::Pages;
use crate::commands::control_plane::{drift, resource};
use crate::commands::encryption_config::SECRETS;
use crate::commands::etcd::value::{Kms, Value};
use crate::commands::etcd::{DatabaseSize, Databases, Entry, Etcd};
use crate::config::settings::Settings;
use crate::daemon::statusz::KekStatus;
use crate::health::etcd_shortage::{self, Shortage};

/// After this many failed objects in a row, a pass skips the rest of their namespace, so that the
/// policy or webhook of one namespace cannot keep all later ones on an old key. After this many
/// failed namespaces in a row, it skips the rest of the resource. The denials that [`Denials`]
/// tolerates do not count.
const MAX_CONSECUTIVE_FAILURES: u32 = 8;

/// A rescue saves the objects below this size in bytes first, because etcd may have no room for the
/// others.
const LARGE_OBJECT: usize = 64 << 10;

/// The number of objects to read before writing them. Each batch of writes begins with a check of
/// the key and of every etcd member.
const BATCH_LENGTH: usize = 1_000;

/// Stands for all etcd members that are missing because the member list cannot be read.
const UNLISTED: &str = "(unlisted)";

/// Re-encrypts objects through the kube-apiservers.
pub(super) struct Reencrypter<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) settings: &'a Settings,
    pub(super) limits: &'a Limits,
    pub(super) progress: &'a Progress,
    /// `None` if denials by admission count like any other failure.
    pub(super) denials: Option<&'a Denials>,
    pub(super) etcd: &'a Etcd,
    pub(super) discovery: &'a Discovery,
    pub(super) expected: &'a Expected,
    pub(super) permissions: Permissions<'a>,
    /// The node name and client of each kube-apiserver, in order of preference.
    pub(super) servers: Vec<(String, Client)>,
    /// The state that the concurrent requests share.
    pub(super) pass: RefCell<Pass>,
    /// Set when the pass tests the old keys, unless the [`KeyCheck`] lets every object proceed.
    pub(super) restrictions: Option<Restrictions>,
}

/// The decisions of the [`KeyCheck`], and what it needs to check a single object.
pub(super) struct Restrictions {
    decisions: BTreeMap<Category, Decision>,
    records: Option<Vec<KekStatus>>,
    plugin: Plugin,
}

/// The state and result of a pass.
#[derive(Debug, Default)]
pub(super) struct Pass {
    /// The number of objects that were re-encrypted.
    pub(super) reencrypted: u64,
    /// The objects that could not be re-encrypted, by etcd key.
    pub(super) failures: BTreeMap<String, Failure>,
    /// Set if the pass stopped to protect etcd's quota.
    pub(super) shortage: Option<Shortage>,
    /// Whether that happened before all objects whose key is lost were tried.
    pub(super) is_rescue_unfinished: bool,
    /// The kube-apiservers to skip for the rest of the pass, as a map from address to failure.
    unusable_servers: BTreeMap<String, Failure>,
    /// The number of objects that have failed since the last success, by [`Target::collection`].
    consecutive_failures: BTreeMap<String, u32>,
    resource: ResourceState,
    /// The last size that each etcd member has reported, by its URL.
    reported_sizes: BTreeMap<String, DatabaseSize>,
    uncompacted: Uncompacted,
    /// The members for which a warning has named an assumed size or quota.
    estimated_members: BTreeSet<String>,
}

/// The state of a pass within the current resource.
#[derive(Debug, Default)]
struct ResourceState {
    reencrypted: u64,
    /// The value of [`Self::reencrypted`] in the last progress message.
    reported: u64,
    /// The number of namespaces that have failed since the last success. Client errors (4xx) do not
    /// count, because they are quick.
    failed_namespaces: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Routine,
    Rescue,
}

/// The categories whose key did not pass a test.
#[derive(Default)]
struct OldKeys {
    lost: BTreeSet<Category>,
    /// The test was inconclusive.
    untested: BTreeSet<Category>,
}

/// An object to re-encrypt.
struct Target<'a> {
    entry: &'a Entry,
    resource: &'a str,
    /// The object's URL path.
    path: String,
    patch_type: PatchType,
}

// === impl Reencrypter ===

impl Reencrypter<'_> {
    /// Re-encrypts all `stale` objects.
    pub(super) async fn run(mut self, stale: &Inventory) -> Result<Pass, Error> {
        let OldKeys { lost, .. } = self.test_old_keys(stale).await?;
        self.reencrypt_categories(stale, &lost, Mode::Rescue).await?;
        if self.pass.borrow().shortage.is_some() {
            self.pass.borrow_mut().is_rescue_unfinished = true;
            self.progress.report(LOST_KEY_ADVICE);
        }

        let categories = stale.sorted().into_iter().map(|(category, _)| category.clone());
        let readable = categories.filter(|category| !lost.contains(category)).collect();
        self.reencrypt_categories(stale, &readable, Mode::Routine).await?;
        Ok(self.pass.into_inner())
    }

    /// Re-encrypts only those `stale` objects whose key is lost or unreachable.
    pub(super) async fn rescue(mut self, stale: &Inventory) -> Result<Pass, Error> {
        self.denials = None;
        let OldKeys { lost, untested } = self.test_old_keys(stale).await?;
        self.reencrypt_categories(stale, &lost, Mode::Rescue).await?;

        if !untested.is_empty() {
            let objects = stale.filtered(|category| untested.contains(category));
            // The key may come back, so the usual precautions apply.
            self.reencrypt_categories(
                stale,
                &self.find_unreachable(&objects).await?,
                Mode::Routine,
            )
            .await?;
        }
        Ok(self.pass.into_inner())
    }

    /// Tests the key of each category, and sets [`Self::restrictions`].
    async fn test_old_keys(&mut self, stale: &Inventory) -> Result<OldKeys, Error> {
        let socket = &self.node.socket;
        let own =
            stale.filtered(|category| drift::needs_daemon(category, &self.expected.config, socket));
        let plugin = Plugin::connect(socket).await?;
        let mut keys = OldKeys::default();
        let tests = dek_verification::test_keys(&own, &plugin).await;
        for &(category, test) in &tests {
            match test {
                KeyTest::Decrypted => continue,
                KeyTest::VersionUnavailable | KeyTest::Rejected => {
                    keys.lost.insert(category.clone())
                }
                KeyTest::Inconclusive => keys.untested.insert(category.clone()),
            };
        }
        self.restrictions = self.find_restrictions(&tests, plugin).await;
        if !keys.untested.is_empty() {
            self.progress.report("Warning: cannot tell whether Vault still has all old keys");
        }
        Ok(keys)
    }

    /// Applies the [`KeyCheck`] to each category. Asks for the daemon's records only if they
    /// matter, because that request makes the daemon read its keys from Vault.
    async fn find_restrictions(
        &self,
        tests: &[(&Category, KeyTest)],
        plugin: Plugin,
    ) -> Option<Restrictions> {
        let needs_no_records = |&(category, test): &(&Category, KeyTest)| {
            self.key_check(None).decide(category, test) == Decision::Proceed
        };
        if self.permissions.keep_current_key || tests.iter().all(needs_no_records) {
            return None;
        }

        let records = daemon_client::status(self.settings).await.map(|status| status.keks);
        let check = self.key_check(records.as_deref());
        let decisions = tests
            .iter()
            .map(|&(category, test)| (category.clone(), check.decide(category, test)))
            .collect();
        Some(Restrictions { decisions, records, plugin })
    }

    fn key_check<'c>(&'c self, records: Option<&'c [KekStatus]>) -> KeyCheck<'c> {
        KeyCheck { expected: self.expected, keks: &self.settings.keyring.keks, records }
    }

    fn decision(&self, category: &Category) -> Option<&Decision> {
        self.restrictions.as_ref()?.decisions.get(category)
    }

    /// Carries out [`Decision::TestEachObject`], if that is the decision for `target`.
    async fn test_own_key(&self, target: &Target<'_>) -> Result<(), Cause> {
        let Some(Restrictions { records, plugin, .. }) = &self.restrictions else { return Ok(()) };
        let category = self.classify(target.entry, target.resource);
        if self.decision(&category) != Some(&Decision::TestEachObject) {
            return Ok(());
        }
        let test = match Value::parse(&target.entry.value, &self.expected.known_prefixes) {
            Value::Kms(Kms { body: Some(body), .. }) => plugin.test_key(body).await,
            _ => KeyTest::Inconclusive,
        };
        self.key_check(records.as_deref()).check_object(&category, test)
    }

    /// Returns the categories whose key remains unusable while the current key works. Such a key
    /// may be gone for good, along with its policy or its Vault cluster.
    async fn find_unreachable(&self, objects: &Inventory) -> Result<BTreeSet<Category>, Error> {
        let plugin = Plugin::connect(&self.node.socket).await?;
        if !matches!(plugin.test_current_key().await, DecryptOutcome::Decrypted) {
            return Ok(BTreeSet::new());
        }
        // The first test may have coincided with a leader election.
        let results = dek_verification::test_keys(objects, &plugin).await;
        let unreachable = results.into_iter().filter(|(_, test)| *test != KeyTest::Decrypted);
        Ok(unreachable.map(|(category, _)| category.clone()).collect())
    }

    async fn reencrypt_categories(
        &self,
        stale: &Inventory,
        categories: &BTreeSet<Category>,
        mode: Mode,
    ) -> Result<(), Error> {
        let mut resources: Vec<_> = categories.iter().map(|category| &*category.resource).collect();
        resources.dedup();
        // Time or space may run out, so begin with Secrets, and end with Events, which expire.
        resources.sort_by_key(|resource| (*resource != SECRETS, *resource == "events"));
        let totals = stale.by_resource(|category| categories.contains(category));
        for resource in resources {
            self.pass.borrow_mut().resource = ResourceState::default();
            let verb = if self.expected.writes_unencrypted(resource) {
                "Decrypting"
            } else {
                "Re-encrypting"
            };
            let activity = self.progress.begin(format_args!("{verb} {resource}"));
            activity.set_total(totals.get(resource).copied().unwrap_or_default());
            match mode {
                Mode::Routine => {
                    self.reencrypt_resource(resource, categories, .., mode, &activity).await?
                }
                Mode::Rescue => {
                    self.reencrypt_resource(resource, categories, ..LARGE_OBJECT, mode, &activity)
                        .await?;
                    self.reencrypt_resource(resource, categories, LARGE_OBJECT.., mode, &activity)
                        .await?;
                }
            }
            self.report_count(resource);
            if self.pass.borrow().resource.failed_namespaces >= MAX_CONSECUTIVE_FAILURES {
                self.progress.report(format_args!(
                    "Stopped re-encrypting {resource} after repeated failures"
                ));
            }
        }
        Ok(())
    }

    /// Re-encrypts the objects of `resource` that are in one of the `categories` and have one of the
    /// `sizes`.
    async fn reencrypt_resource(
        &self,
        resource: &str,
        categories: &BTreeSet<Category>,
        sizes: impl RangeBounds<usize>,
        mode: Mode,
        activity: &Activity<'_>,
    ) -> Result<(), Error> {
        let mut last_report = Instant::now();
        let mut etcd = self.etcd.clone();
        let mut pages = Pages::new(&self.directory(resource), etcd.header().await?);
        while !self.must_stop() {
            let entries = pages.next_entries(&mut etcd, BATCH_LENGTH).await?;
            if entries.is_empty() {
                break;
            }
            let mut targets = Vec::new();
            for entry in &entries {
                let category = self.classify(entry, resource);
                if !categories.contains(&category) {
                    // Another node or an earlier pass may just have re-encrypted this object.
                    if !self.expected.is_stale(&category) {
                        self.pass.borrow_mut().uncompacted.add(entry);
                    }
                    continue;
                }
                if !sizes.contains(&entry.value.len()) {
                    continue;
                }
                match self.find_target(entry, resource, &category, mode) {
                    Ok(target) => targets.push(target),
                    Err(failure) => self.record_failure(entry, failure, mode),
                }
            }

            // Other nodes may have done some of the work. A rescue reads the pages twice, so these
            // entries do not tell how many of its objects remain.
            if mode == Mode::Routine {
                activity.limit_remaining(targets.len() as u64 + pages.remaining());
            }

            let mut remaining = &targets[..];
            while !remaining.is_empty() && !self.must_stop() {
                let (batch, rest) = remaining.split_at(self.wait_for_space(remaining, mode).await?);
                if !self.is_still_safe(resource, mode).await? {
                    return Ok(());
                }
                self.reencrypt_batch(batch, &pages, mode, activity).await?;
                remaining = rest;
            }

            if last_report.elapsed() >= REPORT_INTERVAL && !self.progress.has_status_line() {
                last_report = Instant::now();
                self.report_count(resource);
            }
        }
        Ok(())
    }

    /// Reports how many objects of the current resource were written, if that number has changed.
    fn report_count(&self, resource: &str) {
        let state = &mut self.pass.borrow_mut().resource;
        if state.reported == state.reencrypted {
            return;
        }
        state.reported = state.reencrypted;
        let verb =
            if self.expected.writes_unencrypted(resource) { "Decrypted" } else { "Re-encrypted" };
        self.progress.report(format_args!("{verb} {resource}: {}", HumanCount(state.reencrypted)));
    }

    /// The record of denials, unless this is a rescue, which tries every kube-apiserver each time.
    fn denials(&self, mode: Mode) -> Option<&Denials> {
        self.denials.filter(|_| mode == Mode::Routine)
    }

    fn must_stop(&self) -> bool {
        let pass = self.pass.borrow();
        pass.shortage.is_some() || pass.resource.failed_namespaces >= MAX_CONSECUTIVE_FAILURES
    }

    /// Finds the API of an object, provided that the object may be rewritten.
    fn find_target<'t>(
        &self,
        entry: &'t Entry,
        resource: &'t str,
        category: &Category,
        mode: Mode,
    ) -> Result<Target<'t>, Failure> {
        if let Some(Decision::HoldBack(cause)) = self.decision(category) {
            return Err(cause.clone().into());
        }
        let mut permissions = self.permissions;
        permissions.older_version |= mode == Mode::Rescue;
        permissions.check(category, self.expected, &self.settings.keyring.keks)?;
        if let Some(denial) = self.denials(mode).and_then(|denials| denials.get(entry)) {
            return Err(denial);
        }

        let name = &entry.key[self.directory(resource).len()..];
        let api = self.discovery.api(resource).ok_or(Cause::NoApi)?;
        let path = api.object_path(&String::from_utf8_lossy(name)).ok_or(Cause::NoApi)?;
        Ok(Target { entry, resource, path, patch_type: api.patch_type })
    }

    /// Whether the EncryptionConfiguration and the key are still those with which the pass began. A
    /// pass can take hours.
    ///
    /// # Errors
    /// Fails if readable objects would move to a key that Vault is not known to have. A
    /// kube-apiserver keeps encrypting during an outage, and for a while after its key was lost.
    async fn is_still_safe(&self, resource: &str, mode: Mode) -> Result<bool, Error> {
        let node = self.node;
        if node.require_file()?.config != self.expected.config {
            return Ok(false);
        }
        if mode == Mode::Rescue || !self.expected.writes_with_daemon(resource) {
            return Ok(true);
        }
        match Plugin::connect(&node.socket).await?.test_current_key().await {
            DecryptOutcome::Decrypted => {
                Ok(daemon_client::current_key_id(&node.socket).await? == self.expected.key_id)
            }
            DecryptOutcome::Undecryptable(reason) | DecryptOutcome::Inconclusive(reason) => {
                Err(Error::UnverifiedKey(reason))
            }
        }
    }

    /// Records a failure, and reports it immediately if it is the first.
    fn record_failure(&self, entry: &Entry, mut failure: Failure, mode: Mode) {
        let key = entry.key_lossy();
        let failures = &mut self.pass.borrow_mut().failures;
        if failures.is_empty() {
            self.progress.report(format_args!("Failed to re-encrypt {key}: {failure}"));
        }
        // An unseen key may not be lost at all, so the advice for a lost key does not apply.
        if (mode == Mode::Rescue || failure.is_held_back()) && !failure.has_unseen_key() {
            failure.mark_key_as_lost();
        }
        if failure.is_denial()
            && let Some(denials) = self.denials(mode)
        {
            denials.insert(entry, failure.clone());
        }
        failures.insert(key, failure);
    }

    fn classify(&self, entry: &Entry, resource: &str) -> Category {
        Category::classify(resource.to_owned(), &entry.value, &self.expected.known_prefixes)
    }

    fn directory(&self, resource: &str) -> String {
        format!("{}{}", self.etcd.prefix(), resource::relative_directory(resource))
    }

    /// Waits until etcd has room for at least the first of the `targets`, and returns how many of
    /// them may be written. Returns 0 and ends the pass if the wait times out.
    async fn wait_for_space(&self, targets: &[Target<'_>], mode: Mode) -> Result<usize, Error> {
        let sizes: Vec<_> = targets.iter().map(|target| target.entry.value.len() as u64).collect();
        // A compaction can take exactly as long as the default `--wait`, so add a margin.
        let timeout = self.limits.wait.mul_f32(1.1);
        let start = Instant::now();
        let mut next_report = start;
        let mut activity = None;
        loop {
            let shortage = match self.find_room(&sizes, mode).await? {
                Ok(count) => return Ok(count),
                Err(shortage) => shortage,
            };
            if start.elapsed() >= timeout {
                self.pass.borrow_mut().shortage = Some(shortage);
                return Ok(0);
            }
            let message = shortage.describe_wait();
            if self.progress.has_status_line() {
                activity.get_or_insert_with(|| self.progress.begin(&message)).describe(message);
            } else if Instant::now() >= next_report {
                next_report += REPORT_INTERVAL;
                self.progress.report(message);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Measures etcd, and returns the result of [`Reserve::find_room`].
    async fn find_room(&self, sizes: &[u64], mode: Mode) -> Result<Result<usize, Shortage>, Error> {
        let reserve = if mode == Mode::Rescue { Reserve::RESCUE } else { Reserve::ROUTINE };
        let databases = self.database_sizes(mode).await?;
        let mut uncompacted = std::mem::take(&mut self.pass.borrow_mut().uncompacted);
        if reserve.find_room(sizes, &databases, &uncompacted).is_err() {
            uncompacted.remove_compacted(&mut self.etcd.clone()).await?;
        }
        let mut room = reserve.find_room(sizes, &databases, &uncompacted);
        self.pass.borrow_mut().uncompacted = uncompacted;
        if self.pass.borrow().reported_sizes.is_empty()
            && let Err(shortage) = &mut room
        {
            shortage.cause = etcd_shortage::Cause::SizeUnknown;
        }
        Ok(room)
    }

    /// Returns the databases whose quota limits the next batch, each with its member's URL.
    async fn database_sizes(&self, mode: Mode) -> Result<Vec<(String, DatabaseSize)>, Error> {
        let quota_option = self.limits.etcd_quota;
        if quota_option == Some(0) || self.etcd.clone().header().await?.is_kine {
            return Ok(Vec::new());
        }
        let mut databases = match self.etcd.databases().await {
            Err(_) if mode == Mode::Rescue => return Ok(self.estimate_sizes()),
            result => result?,
        };
        for (member, database) in &mut databases.reported {
            database.quota = quota_option.into_iter().chain(database.quota).min();
            if database.quota.is_none() {
                let problem = format!("the etcd member {member} does not report its quota");
                self.warn_about_assumed_quota(member, &problem);
            }
        }
        self.pass.borrow_mut().reported_sizes.extend(databases.reported.clone());

        let known: Vec<_> = databases.reported.values().copied().collect();
        let quotas = self.assume_quotas(&databases, mode).into_iter();
        let assumed = quotas.map(|(member, quota)| (member, space::largest(&known, quota)));
        Ok(databases.reported.into_iter().chain(assumed).collect())
    }

    /// Warns about the members whose size is unknown, and returns the quotas to assume for them. A
    /// rescue ignores these members, because a wrong assumption must not stop it.
    fn assume_quotas(&self, databases: &Databases, mode: Mode) -> Vec<(String, Option<u64>)> {
        let quota_option = self.limits.etcd_quota;
        let earlier = self.pass.borrow().reported_sizes.clone();
        let unreported = databases.unreported.iter().map(|(member, cause)| {
            (member.as_str(), format!("cannot read the size of the etcd member {member} ({cause})"))
        });
        let unlisted = databases
            .list_error
            .iter()
            .map(|cause| (UNLISTED, format!("cannot list the other etcd members ({cause})")));

        let mut quotas = Vec::new();
        for (member, problem) in unreported.chain(unlisted) {
            if mode == Mode::Rescue {
                self.warn_once(member, &format!("{problem}. Continuing because a key is lost"));
                continue;
            }
            // A member keeps the quota that it has reported earlier.
            let quota = earlier.get(member).map_or(quota_option, |database| database.quota);
            let estimate = format!("{problem}, so the largest known size applies");
            match quota {
                Some(_) => self.warn_once(member, &estimate),
                None => self.warn_about_assumed_quota(member, &estimate),
            }
            quotas.push((member.to_owned(), quota));
        }
        if mode == Mode::Routine && databases.list_error.is_some() {
            quotas.extend(earlier.into_iter().map(|(member, database)| (member, database.quota)));
        }
        quotas
    }

    /// Stands in for sizes that cannot be read, because that must not stop a rescue.
    fn estimate_sizes(&self) -> Vec<(String, DatabaseSize)> {
        let mut earlier = self.pass.borrow().reported_sizes.clone();
        if earlier.is_empty() {
            let quota = self.limits.etcd_quota.unwrap_or(DEFAULT_QUOTA);
            let warning = format!(
                "cannot read the size of etcd's database. Continuing because a key is lost, and \
                 assuming that {ASSUMED_PERCENT_IN_USE}% of {} (--etcd-quota) is in use",
                HumanBytes(quota)
            );
            self.warn_once(&self.etcd.member_urls(), &warning);
            let in_use = quota / 100 * ASSUMED_PERCENT_IN_USE;
            let assumed = DatabaseSize { file: in_use, in_use, quota: Some(quota) };
            earlier.insert(self.etcd.member_urls(), assumed);
        }
        let uncompacted = &self.pass.borrow().uncompacted;
        earlier.into_iter().map(|(member, size)| (member, uncompacted.added_to(size))).collect()
    }

    fn warn_about_assumed_quota(&self, member: &str, reason: &str) {
        let warning = format!(
            "{reason}. Assuming etcd's default quota of {}. If the member has \
             --quota-backend-bytes, pass that value with --etcd-quota",
            HumanBytes(DEFAULT_QUOTA)
        );
        self.warn_once(member, &warning);
    }

    fn warn_once(&self, member: &str, warning: &str) {
        if self.pass.borrow_mut().estimated_members.insert(member.to_owned()) {
            self.progress.report(format_args!("Warning: {warning}"));
        }
    }
}

// === impl Pass ===

impl Pass {
    fn count_successes(&mut self, count: u64) {
        self.reencrypted += count;
        self.resource.reencrypted += count;
    }

    /// Updates the counts to which [`MAX_CONSECUTIVE_FAILURES`] applies, and returns the count for
    /// the target's namespace.
    fn count_consecutive(&mut self, target: &Target<'_>, failure: Option<&Failure>) -> u32 {
        let Some(failure) = failure else {
            self.resource.failed_namespaces = 0;
            self.consecutive_failures.remove(target.collection());
            return 0;
        };
        let failures = self.consecutive_failures.entry(target.collection().to_owned()).or_default();
        *failures += 1;
        if *failures == 1 && !failure.is_client_error() {
            self.resource.failed_namespaces += 1;
        }
        *failures
    }

    fn is_skipped(&self, target: &Target<'_>) -> bool {
        self.consecutive_failures.get(target.collection()) >= Some(&MAX_CONSECUTIVE_FAILURES)
    }
}

// === impl Target ===

impl Target<'_> {
    /// The URL path of the objects with the same resource and namespace.
    fn collection(&self) -> &str {
        self.path.rsplit_once('/').map_or(&self.path, |(collection, _)| collection)
    }
}
