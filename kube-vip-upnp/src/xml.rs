//! Reads XML from untrusted hosts. Namespaces are ignored, because routers get them wrong.

use roxmltree::{Document, Node, ParsingOptions};

use crate::Error;

/// Several times as many as a gateway's description has. This also bounds the parser's recursion.
const MAX_NODES: u32 = 2000;

const MAX_PREFIXES: usize = 8;

pub(crate) fn parse(text: &str) -> Result<Document<'_>, Error> {
    read(text).map_err(Error::invalid)
}

fn read(text: &str) -> Result<Document<'_>, roxmltree::Error> {
    let options =
        ParsingOptions { allow_dtd: false, nodes_limit: MAX_NODES, ..ParsingOptions::default() };
    Document::parse_with_options(trim(text), options)
}

fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || ['\0', '\u{feff}'].contains(&c))
}

/// Repairs an XML document that uses namespace prefixes without declaring them, which the parser would refuse. It is
/// wrapped in one declaring element for each missing prefix.
pub(crate) fn declare_prefixes(text: &str) -> String {
    let mut text = strip_declaration(trim(text)).to_owned();
    for _ in 0..MAX_PREFIXES {
        let Err(roxmltree::Error::UnknownNamespace(prefix, _)) = read(&text) else { break };
        text = format!("<declared xmlns:{prefix}='{prefix}'>{text}</declared>");
    }
    text
}

fn strip_declaration(text: &str) -> &str {
    match text.strip_prefix("<?xml").and_then(|rest| rest.split_once("?>")) {
        Some((_, body)) => body,
        None => text,
    }
}

/// The text of the first element with this name below `node`.
pub(crate) fn text<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let element = node.descendants().find(|element| element.has_tag_name(name))?;
    element.text().map(str::trim)
}

pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    #[test]
    fn undeclared_prefixes_are_accepted() {
        let reply = "<?xml version='1.0'?><s:Body><u:GetResponse><A dt:dt='ui2'>1</A></u:GetResponse></s:Body>";
        assert_eq!(crate::soap::outputs(hyper::StatusCode::OK, reply, "Get").unwrap()["A"], "1");
    }

    #[test]
    fn deep_nesting_and_entities_are_refused() {
        assert!(super::parse(&"<a>".repeat(20_000)).is_err());
        assert!(super::parse("<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>").is_err());
        assert!(super::parse("\r\n<?xml version='1.0'?><a/>\0").is_ok());
    }
}
