//! API Priority and Fairness rejects the requests of `reencrypt`.

use lab::Testbed;

use super::{reencrypt, run};
use crate::DAEMON;

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn throttling_is_not_called_a_timeout() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        let throttling = bed.kubernetes.throttle().await?;
        let mut command = reencrypt(&bed);
        command.arg("--wait=0s").env("KUBECONFIG", &throttling.kubeconfig);
        let (code, text) = run(&mut command).await?;
        assert!(code == 1 && text.contains("429 Too Many Requests"), "{text}");

        drop(throttling);
        let (code, text) = run(&mut command).await?;
        assert!(code == 0 && text.contains("Done. "), "{text}");
        Ok(())
    })
    .await
}
