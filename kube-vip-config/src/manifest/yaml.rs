//! Emits YAML like `kubectl`: sorted keys and unindented lists.

use serde::Serialize;

/// Renders each value as a YAML document, and joins them with `---`.
pub fn to_yaml<T: Serialize>(documents: &[T]) -> String {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_multiple_with_options(documents, options)
        .expect("trees of plain values serialize")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Map, Value, json};

    use super::*;

    #[test]
    fn output_has_the_conventional_layout() {
        let list = json!([{ "name": "x", "list": ["ALL"] }, { "name": "y" }]);
        let value = json!({
            "spec": { "b": list, "a": {}, "on": true },
            "kind": "Pod",
        });
        let expected = "\
kind: Pod
spec:
  a: {}
  b:
  - list:
    - ALL
    name: x
  - name: \"y\"
  \"on\": true
";
        assert_eq!(to_yaml(std::slice::from_ref(&value)), expected);
        assert_eq!(to_yaml(&[value, json!({ "a": 1 })]), format!("{expected}---\na: 1\n"));
    }

    /// kubectl reads YAML 1.1.
    #[test]
    fn strings_that_resemble_other_types_are_quoted() {
        for text in [
            "",
            "true",
            "No",
            "32",
            "-4",
            "1.5",
            "0x1f",
            "1:20",
            "1e3",
            "2026-12-18",
            ".inf",
            "1_000",
            "007",
        ] {
            assert_eq!(to_yaml(&[text]), format!("{text:?}\n"));
        }
    }

    proptest! {
        #[test]
        fn output_round_trips(
            texts in prop::collection::vec(".{0,12}|[-+.:0-9a-fx ]{0,8}", 1..4),
        ) {
            let pair = |text: &String| (text.clone(), Value::from(text.as_str()));
            let map: Map<String, Value> = texts.iter().map(pair).collect();
            let value = json!({ "list": texts, "map": map, "nested": [[texts]] });
            let text = to_yaml(std::slice::from_ref(&value));
            let read = serde_saphyr::from_str::<Value>(&text).map_err(|error| error.to_string());
            prop_assert_eq!(read, Ok(value), "{}", text);
        }
    }
}
