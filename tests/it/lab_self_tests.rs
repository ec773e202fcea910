//! Tests for the `lab` crate. The other tests prove nothing unless its simulations of
//! kube-apiserver and of network faults are correct.

mod demo;
mod faults;
