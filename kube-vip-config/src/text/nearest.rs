//! Spelling suggestions for unknown keys.

/// The closest known word by edit distance, if `word` is plausibly a typo of it.
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    const MAX_COMPARED_CHARS: usize = 64;
    const MAX_EDITS: usize = 3;

    let word: String = word.to_lowercase().chars().take(MAX_COMPARED_CHARS).collect();
    // A typo may have one edit for every three characters.
    let allowed_edits = |candidate: &str| candidate.len().div_ceil(3).min(MAX_EDITS);
    known
        .iter()
        .map(|candidate| (strsim::osa_distance(&word, &candidate.to_lowercase()), *candidate))
        .filter(|(distance, candidate)| *distance <= allowed_edits(candidate))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn finds_the_intended_word() {
        let known = ["name", "type", "port", "bindToVip", "backendPort", "backends", "vip"];
        for (word, meant) in [
            ("prot", Some("port")),
            ("Port", Some("port")),
            ("bindtovip", Some("bindToVip")),
            ("backend", Some("backends")),
            ("backend_port", Some("backendPort")),
            ("vips", Some("vip")),
            ("colour", None),
            ("", None),
        ] {
            assert_eq!(nearest(word, &known), meant, "{word}");
        }
        assert_eq!(nearest(&"x".repeat(1_000_000), &known), None);
    }
}
