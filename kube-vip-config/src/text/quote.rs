//! Quotes user input for error messages.

/// Text in quotes, on one line, of bounded length.
pub fn quote(text: &str) -> String {
    format!("{:?}", shorten(text))
}

/// Makes user input safe to show in a message: truncates it, and replaces control characters.
pub(crate) fn shorten(text: &str) -> String {
    const MAX_LEN: usize = 60;
    let mut short: String = text.chars().take(MAX_LEN).collect();
    if short.len() < text.len() {
        short.push('…');
    }
    short.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}
