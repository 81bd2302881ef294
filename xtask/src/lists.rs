//! The lists that divide the lab's tests among the runs.

pub(crate) const LONG: &str = "tests/long.txt";

/// The tests that only `--long` runs.
pub(crate) fn long() -> impl Iterator<Item = &'static str> {
    names(include_str!("../../tests/long.txt"))
}

/// The tests of the default run.
pub(crate) fn features() -> impl Iterator<Item = &'static str> {
    names(include_str!("../../tests/features.txt"))
}

fn names(list: &str) -> impl Iterator<Item = &str> {
    list.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use crate::paths;

    #[test]
    fn every_listed_test_exists_and_is_listed_once() {
        let mut seen = BTreeSet::new();
        for test in super::long().chain(super::features()) {
            assert!(seen.insert(test), "{test} is listed twice");
            let (module, function) = test.rsplit_once("::").unwrap();
            let module = module.replace("::", "/");
            let files = [
                format!("tests/suites/{module}.rs"),
                format!("tests/suites/{module}/mod.rs"),
                format!("tests/{module}.rs"),
                format!("tests/compare/{module}.rs"),
            ];
            let source =
                files.iter().find_map(|it| fs::read_to_string(paths::root().join(it)).ok());
            let is_there =
                source.is_some_and(|it| it.contains(&format!("#[test]\nfn {function}(")));
            assert!(is_there, "there is no test {test}");
        }
    }
}
