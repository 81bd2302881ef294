//! A host's shared secrets: normally one, and two during a rotation.

use std::str::FromStr;

use super::{Secret, SecretError};

/// One or two shared secrets. A host connects with the first and accepts either, so hosts can rotate one at a time
/// without losing contact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    first: Secret,
    second: Option<Secret>,
}

impl Secrets {
    /// The secrets, in the order in which they are tried.
    pub fn iter(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.first).chain(&self.second)
    }

    /// Formats the secrets one per line.
    pub fn text(&self) -> String {
        self.iter().map(|secret| secret.text() + "\n").collect()
    }

    /// Starts a rotation: `new` becomes the first secret, and the current first one the second.
    pub fn renewed(&self, new: Secret) -> Self {
        Self { first: new, second: Some(self.first.clone()) }
    }

    /// The old secret during a rotation, otherwise the only one.
    pub fn oldest(&self) -> &Secret {
        self.second.as_ref().unwrap_or(&self.first)
    }
}

impl From<Secret> for Secrets {
    fn from(first: Secret) -> Self {
        Self { first, second: None }
    }
}

impl FromStr for Secrets {
    type Err = SecretError;

    /// Parses one or two whitespace-separated secrets.
    fn from_str(text: &str) -> Result<Self, SecretError> {
        let mut words = text.split_whitespace();
        let first: Secret = words.next().unwrap_or_default().parse()?;
        let second = words.next().map(str::parse).transpose()?;
        if words.next().is_some() {
            return Err(SecretError::Many);
        }
        Ok(Self { second: second.filter(|second| *second != first), first })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_or_two_secrets_are_accepted() {
        let [a, b, c] = [(); 3].map(|()| Secret::random().unwrap());
        let read = |text: String| text.parse::<Secrets>();
        let one = read(format!("{}\n", a.text())).unwrap();
        assert_eq!((one.iter().collect::<Vec<_>>(), one.oldest()), (vec![&a], &a));
        let two = read(format!("{}\n{}\n", b.text(), a.text())).unwrap();
        assert_eq!((two.iter().collect::<Vec<_>>(), two.oldest()), (vec![&b, &a], &a));
        assert_eq!(read(format!("{0} {0}", a.text())), Ok(a.clone().into()));
        let three = [a, b, c].map(|secret| secret.text()).join(" ");
        assert_eq!(read(three), Err(SecretError::Many));
        assert_eq!(read(" \n".to_owned()), Err(SecretError::Empty));
        assert!(matches!(read("correct horse".to_owned()), Err(SecretError::Length { .. })));
    }
}
