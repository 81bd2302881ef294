//! Reads XML from untrusted hosts. Namespaces are ignored, because routers get them wrong.

use roxmltree::{Document, Node, ParsingOptions};

use crate::Error;

/// Several times as many as a gateway's description has. This also bounds the parser's recursion.
const MAX_NODES: u32 = 2000;

pub(crate) fn parse(text: &str) -> Result<Document<'_>, Error> {
    let options =
        ParsingOptions { allow_dtd: false, nodes_limit: MAX_NODES, ..ParsingOptions::default() };
    let text = text.trim_matches(|it: char| it.is_whitespace() || it == '\0');
    Document::parse_with_options(text, options).map_err(Error::invalid)
}

/// The text of the first element with this name below `node`.
pub(crate) fn text<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    Some(node.descendants().find(|it| it.has_tag_name(name))?.text()?.trim())
}

pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    #[test]
    fn deep_nesting_and_entities_are_refused() {
        assert!(super::parse(&"<a>".repeat(20_000)).is_err());
        assert!(super::parse("<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>").is_err());
        assert!(super::parse("\r\n<?xml version='1.0'?><a/>\0").is_ok());
    }
}
