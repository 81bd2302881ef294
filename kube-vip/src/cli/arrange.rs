//! Accepts flags before the subcommand (`kube-vip --arp manager`), as Go kube-vip does, and kube-keepalived-vip's
//! flags without any.

use std::ffi::OsString;

use crate::settings::takes_next;

/// Rewrites the command line so that clap accepts the forms of older programs.
///
/// Flags of `manager` that come before the subcommand are moved to the end. If there is no subcommand, but the flags
/// are those of kube-keepalived-vip, `keepalived-vip` is inserted.
pub(super) fn normalise_legacy_args(words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut words = words.into_iter();
    let program = words.next();
    let mut arranged: Vec<OsString> = program.into_iter().collect();

    let mut leading_flags = Vec::new();
    while let Some(word) = words.next() {
        let Some(is_followed_by_value) = word.to_str().and_then(takes_next) else {
            // This word is no flag of `manager`, so the leading flags end here.
            arranged.push(word);
            break;
        };
        leading_flags.push(word);
        if is_followed_by_value {
            leading_flags.extend(words.next());
        }
    }

    arranged.extend(words);
    arranged.extend(leading_flags);

    let lacks_subcommand = arranged.get(1).is_some_and(|word| starts_with(word, "-"));
    if lacks_subcommand && arranged.iter().any(|word| starts_with(word, "--services-configmap")) {
        arranged.insert(1, "keepalived-vip".into());
    }
    arranged
}

fn starts_with(word: &OsString, prefix: &str) -> bool {
    word.as_encoded_bytes().starts_with(prefix.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_may_precede_the_subcommand() {
        for (line, expected) in [
            ("x manager --arp", "x manager --arp"),
            (
                "x --arp -n a --port 1 --vip=b manifest pod --taint",
                "x manifest pod --taint --arp -n a --port 1 --vip=b",
            ),
            ("x --version --arp", "x --version --arp"),
            ("x --arp", "x --arp"),
            (
                "x --vrid 1 --services-configmap=a/b",
                "x keepalived-vip --vrid 1 --services-configmap=a/b",
            ),
            ("x", "x"),
        ] {
            let arranged = normalise_legacy_args(line.split(' ').map(OsString::from));
            let arranged: Vec<_> = arranged.iter().filter_map(|word| word.to_str()).collect();
            assert_eq!(arranged.join(" "), expected);
        }
    }
}
