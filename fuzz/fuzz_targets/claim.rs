#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| kube_vip::fuzzing::claim(bytes));
