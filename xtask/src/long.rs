//! The slow tests that a default run skips unless `--long` is given.

pub(crate) const LIST: &str = "tests/long.txt";

/// The full names of the long tests.
pub(crate) fn tests() -> impl Iterator<Item = &'static str> {
    let lines = include_str!("../../tests/long.txt").lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::paths;

    #[test]
    fn every_listed_long_test_exists() {
        for test in super::tests() {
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
            assert!(is_there, "{}: there is no test {test}", super::LIST);
        }
    }
}
