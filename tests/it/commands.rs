//! Tests of the operator commands that need no kube-apiserver.

pub(crate) mod backup;
mod check;
mod command_line;
mod configuration_files;
mod diagnosis;
mod enable_print;
mod etcd;
pub(crate) mod json_output;
mod status;
mod verdicts;
