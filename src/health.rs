//! The daemon's problems, as data. `status`, `check`, `/readyz`, the log and the alerts are views
//! of the same list of problems.
//!
//! Each module reports the state of its [`component`]s as [`findings`]. A finding that needs
//! attention has a [`diagnosis`]. The operator commands add what only they can observe through the
//! `scan_report`.

pub mod component;
pub mod diagnosis;
pub(crate) mod etcd_shortage;
pub mod findings;
pub(crate) mod scan_report;
