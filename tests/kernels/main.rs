//! Tests on distribution kernels, each in a VM.

#[path = "."]
mod kernels {
    mod arm;
    mod cards;
    mod confined;
    mod host;
    mod ipvs;
    mod pages;
    mod platforms;
    mod stacked;
    mod verifier;
    mod vlan;
    mod wireguard;
    mod without_btf;
}
