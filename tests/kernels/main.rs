//! The kernels that users have, each in a virtual machine.

#[path = "."]
mod kernels {
    mod arm;
    mod cards;
    mod confined;
    mod host;
    mod ipvs;
    mod pages;
    mod stacked;
    mod verifier;
    mod vlan;
    mod wireguard;
}
