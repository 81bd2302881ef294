//! Flattens rustdoc's trees of types into lists that can be compared between versions.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::exports::Exports;

/// Fields of rustdoc's JSON that do not tell types apart.
const IGNORED_FIELDS: [&str; 5] = ["generic_params", "lifetime", "outlives", "use", "value"];

/// One part of a type. Two are the same if they share a name, since a moved type keeps its old path.
#[derive(Clone)]
pub(super) struct Token {
    label: String,
    names: BTreeSet<String>,
}

impl Token {
    fn word(word: &str) -> Self {
        Self { label: word.to_owned(), names: BTreeSet::from([word.to_owned()]) }
    }
}

pub(super) fn flatten(exports: &Exports<'_>, library: &Value, types: &[&Value]) -> Vec<Token> {
    let scope = Scope { exports, library, arguments: BTreeMap::new() };

    let mut tokens = Vec::new();
    for node in types {
        scope.push(node, &mut tokens);
    }
    tokens
}

/// The labels of the first tokens that differ.
pub(super) fn first_difference(old: &[Token], new: &[Token]) -> Option<(String, String)> {
    let end = Token::word("nothing");

    for index in 0..old.len().max(new.len()) {
        let old = old.get(index).unwrap_or(&end);
        let new = new.get(index).unwrap_or(&end);
        if old.names.is_disjoint(&new.names) {
            return Some((old.label.clone(), new.label.clone()));
        }
    }
    None
}

/// Where a type is written.
struct Scope<'a> {
    exports: &'a Exports<'a>,
    library: &'a Value,
    /// The values of the parameters, within an alias.
    arguments: BTreeMap<&'a str, Vec<Token>>,
}

impl Scope<'_> {
    fn push(&self, node: &Value, tokens: &mut Vec<Token>) {
        if let Some(name) = node["generic"].as_str() {
            return self.push_parameter(name, tokens);
        }
        if node["resolved_path"].is_object() {
            return self.push_path(&node["resolved_path"], tokens);
        }
        if node["id"].is_number() {
            return self.push_path(node, tokens);
        }

        match node {
            Value::Null => {}
            Value::String(word) => tokens.push(Token::word(word)),
            Value::Bool(_) | Value::Number(_) => tokens.push(Token::word(&node.to_string())),
            Value::Array(elements) => {
                for element in elements {
                    self.push(element, tokens);
                }
            }
            Value::Object(fields) => {
                for (name, field) in fields {
                    if !IGNORED_FIELDS.contains(&name.as_str()) {
                        self.push_field(name, field, tokens);
                    }
                }
            }
        }
    }

    /// Omits the name of an empty field, so that `Name<'_>` equals `Name`.
    fn push_field(&self, name: &str, field: &Value, tokens: &mut Vec<Token>) {
        let mut content = Vec::new();
        self.push(field, &mut content);

        if !content.is_empty() {
            tokens.push(Token::word(name));
            tokens.extend(content);
            tokens.push(Token::word("end"));
        }
    }

    fn push_parameter(&self, name: &str, tokens: &mut Vec<Token>) {
        match self.arguments.get(name) {
            Some(argument) => tokens.extend_from_slice(argument),
            None if name == "Self" => tokens.push(Token::word(name)),
            None => tokens.push(Token::word("a type parameter")),
        }
    }

    fn push_path(&self, path: &Value, tokens: &mut Vec<Token>) {
        if let Some(item) = self.exports.resolve(self.library, &path["id"])
            && let ("type_alias", alias) = item.kind()
        {
            let arguments = self.bind(&alias["generics"]["params"], &path["args"]);
            let scope = Scope { exports: self.exports, library: item.library, arguments };
            return scope.push(&alias["type"], tokens);
        }

        tokens.push(self.name(&path["id"]));
        self.push(&path["args"], tokens);
    }

    /// Pairs an alias's type parameters with their arguments, or else their defaults.
    fn bind<'p>(&self, parameters: &'p Value, arguments: &Value) -> BTreeMap<&'p str, Vec<Token>> {
        let arguments = arguments["angle_bracketed"]["args"].as_array().into_iter().flatten();
        let mut arguments = arguments.filter_map(|argument| argument.get("type"));

        let mut bound = BTreeMap::new();
        for parameter in parameters.as_array().into_iter().flatten() {
            let Some(details) = parameter["kind"].get("type") else { continue };

            let mut tokens = Vec::new();
            self.push(arguments.next().unwrap_or(&details["default"]), &mut tokens);
            bound.insert(parameter["name"].as_str().unwrap_or_default(), tokens);
        }
        bound
    }

    fn name(&self, id: &Value) -> Token {
        let segments = self.library["paths"][id.to_string()]["path"].as_array();
        let segments: Vec<_> = segments.into_iter().flatten().filter_map(Value::as_str).collect();
        let label = segments.last().copied().unwrap_or_default().to_owned();

        let names = match self.exports.paths_of(self.library, id) {
            Some(paths) => paths.clone(),
            // No user can name it, so it may move.
            None if self.exports.resolve(self.library, id).is_some() => [label.clone()].into(),
            None => [segments.join("::")].into(),
        };
        Token { label, names }
    }
}
