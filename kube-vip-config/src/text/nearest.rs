//! Spelling suggestions for unknown keys.

/// The known word with the smallest edit distance to `word`, ignoring case, if `word` is plausibly a typo of it.
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    const MAX_COMPARED_CHARS: usize = 64;
    const CHARS_PER_EDIT: usize = 3;
    const MAX_EDITS: usize = 3;

    let word: String = word.to_lowercase().chars().take(MAX_COMPARED_CHARS).collect();

    let mut best = None;
    let mut best_distance = usize::MAX;
    for &candidate in known {
        let distance = strsim::osa_distance(&word, &candidate.to_lowercase());
        let allowed_edits = candidate.len().div_ceil(CHARS_PER_EDIT).min(MAX_EDITS);
        if distance <= allowed_edits && distance < best_distance {
            best = Some(candidate);
            best_distance = distance;
        }
    }
    best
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
