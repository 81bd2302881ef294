//! Configuration validation errors.

use std::fmt;

/// All problems found in a rejected configuration, in file order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    source: String,
    problems: Vec<Problem>,
}

/// One validation error, with its location and remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The flag or variable that set the value; `None` for the file.
    pub origin: Option<String>,
    pub line: Option<u64>,
    /// The key path, such as `loadBalancers[1].port`; empty for file-level errors.
    pub path: String,
    /// The error and its remedy.
    pub message: String,
}

impl ConfigError {
    /// `source` names the origin of the configuration; `problems` is not empty.
    pub fn new(source: &str, mut problems: Vec<Problem>) -> Self {
        debug_assert!(!problems.is_empty(), "an error without a reason");
        problems.sort_by_key(|problem| problem.line.unwrap_or(u64::MAX));
        Self { source: source.to_owned(), problems }
    }

    /// Creates a file-level error, not tied to a key.
    pub fn whole(source: &str, line: Option<u64>, message: impl Into<String>) -> Self {
        let problem = Problem { origin: None, line, path: String::new(), message: message.into() };
        Self::new(source, vec![problem])
    }

    /// All problems; [`fmt::Display`] prints only the first.
    pub fn problems(&self) -> &[Problem] {
        &self.problems
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigError {
    /// Writes the first problem with its location, and the number of further problems.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, more)) = self.problems.split_first() else {
            return f.write_str(&self.source);
        };

        // A value from a flag or variable has no location in the file; `Problem` prints its origin itself.
        if !self.source.is_empty() && first.origin.is_none() {
            f.write_str(&self.source)?;
            if let Some(line) = first.line {
                write!(f, ", line {line}")?;
            }
            f.write_str(": ")?;
        }

        write!(f, "{first}")?;
        if !more.is_empty() {
            write!(f, " (and {} more)", more.len())?;
        }
        Ok(())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(origin) = &self.origin {
            write!(f, "{origin}: ")?;
        }
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.message)
    }
}
