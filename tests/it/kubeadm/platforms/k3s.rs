//! The examples for k3s and RKE2. `long::kine` runs them.

use super::example;

#[test]
fn the_examples_contain_the_shipped_encryption_configuration() -> lab::Result {
    let constant = include_str!("../../../../config/kubernetes/encryption.yaml");
    assert_eq!(example("k3s/encryption.yaml")?, constant);
    assert_eq!(example("rke2/encryption.yaml")?, constant);
    Ok(())
}
