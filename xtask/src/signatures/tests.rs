use std::fs;
use std::process::Command;

use super::Signatures;

/// Documents a library with the real rustdoc, whose format changes between versions.
fn signatures(source: &str) -> Signatures {
    let thread = std::thread::current().id();
    let name = format!("signatures-{}-{thread:?}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("library.rs"), source).unwrap();

    let mut rustdoc = Command::new("rustdoc");
    rustdoc.env("RUSTC_BOOTSTRAP", "1").args(crate::semver::RUSTDOC_FLAGS.split(' '));
    rustdoc.arg("--edition=2024").arg("--out-dir").arg(&directory);
    assert!(rustdoc.arg(directory.join("library.rs")).status().unwrap().success());

    let signatures = Signatures::read(&directory).unwrap();
    fs::remove_dir_all(directory).unwrap();
    signatures
}

fn changed(old: &str, new: &str) -> Vec<String> {
    let changes = signatures(new).changes_since(&signatures(old));
    changes.into_iter().map(|change| change.path.replace("library::", "")).collect()
}

#[test]
fn changed_types_are_found() {
    let old = "
        pub type Warnings = Vec<String>;
        pub fn follow() -> Option<Warnings> { None }
        pub const LIMIT: u16 = 1;
        pub struct Port { pub number: u16, hidden: u8 }
        impl Port { pub fn get(&self, _: &str) {} fn private(_: u8) {} }
        pub enum Fault { Closed(u16), Lost { since: u32 } }
        pub trait Driver { fn apply(&self) -> bool; }";
    let new = "
        pub type Warnings = Vec<String>;
        pub struct Report;
        pub fn follow() -> Option<Report> { None }
        pub const LIMIT: u32 = 1;
        pub struct Port { pub number: u32, hidden: u16 }
        impl Port { pub fn get(&mut self, _: &str) {} fn private(_: u16) {} }
        pub enum Fault { Closed(u32), Lost { since: u64 } }
        pub trait Driver { fn apply(&self); }";

    let expected = [
        "Driver::apply",
        "Fault::Closed::0",
        "Fault::Lost::since",
        "LIMIT",
        "Port::get",
        "Port::number",
        "follow",
    ];
    assert_eq!(changed(old, new), expected);
}

#[test]
fn moved_renamed_and_aliased_types_are_unchanged() {
    let old = "
        pub struct Standing;
        pub struct Wish;
        pub fn get<T>(_: &Standing, _: Wish, _: T) -> Result<u8, String> { Ok(0) }";
    let new = "
        mod moved { pub struct Role; pub struct Request; }
        pub use moved::{Request, Role as Standing};
        pub type Wish = Request;
        type Outcome<T> = Result<T, String>;
        pub fn get<U>(_role: &moved::Role, _: Request, _: U) -> Outcome<u8> { Ok(0) }";

    assert_eq!(changed(old, new), [""; 0]);
}

#[test]
fn types_of_the_same_name_are_told_apart() {
    let modules = "pub mod a { pub struct Error; } pub mod b { pub struct Error; }";
    let old =
        format!("{modules} mod inner {{ pub fn f(_: crate::a::Error) {{}} }} pub use inner::*;");
    let new = format!("{modules} pub fn f(_: b::Error) {{}}");

    assert_eq!(changed(&old, &new), ["f"]);
}
