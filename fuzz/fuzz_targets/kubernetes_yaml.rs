#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| vault_kms_proxy::fuzz_targets::kubernetes_yaml(input));
