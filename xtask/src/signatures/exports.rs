//! Walks the libraries' public modules, and finds each item under all the paths by which users can name it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// An entry of a library's `index`.
#[derive(Clone, Copy)]
pub(super) struct Item<'a> {
    pub(super) library: &'a Value,
    entry: &'a Value,
}

impl<'a> Item<'a> {
    fn get(library: &'a Value, id: &Value) -> Option<Self> {
        Some(Self { library, entry: library["index"].get(id.to_string())? })
    }

    /// Its kind, such as `struct`, and the details of that kind.
    pub(super) fn kind(self) -> (&'a str, &'a Value) {
        match self.entry["inner"].as_object().and_then(|inner| inner.iter().next()) {
            Some((kind, details)) => (kind, details),
            None => ("", &Value::Null),
        }
    }

    fn name(self) -> &'a str {
        self.entry["name"].as_str().unwrap_or_default()
    }

    /// Variants, their fields and a trait's items have the visibility `default`.
    fn is_visible(self) -> bool {
        self.entry["visibility"] == "public" || self.entry["visibility"] == "default"
    }

    /// The items with these IDs in the same library.
    fn list(self, ids: &Value) -> Vec<Self> {
        let ids = ids.as_array().into_iter().flatten();
        ids.filter_map(|id| Self::get(self.library, id)).collect()
    }

    /// Its fields, variants and associated items.
    fn members(self) -> Vec<Self> {
        let (_, details) = self.kind();
        let shape = &details["kind"];

        let mut members = Vec::new();
        for ids in [
            &details["items"],
            &details["variants"],
            &shape["tuple"],
            &shape["plain"]["fields"],
            &shape["struct"]["fields"],
        ] {
            members.extend(self.list(ids));
        }

        for implementation in self.list(&details["impls"]) {
            let (_, details) = implementation.kind();
            if details["trait"].is_null() {
                members.extend(self.list(&details["items"]));
            }
        }

        members.retain(|member| member.is_visible());
        members
    }
}

/// Identifies an item in all libraries, whose IDs differ.
type Definition = String;

fn definition(library: &Value, id: &Value) -> Option<Definition> {
    let summary = library["paths"].get(id.to_string())?;
    Some(format!("{} {}", summary["kind"], summary["path"]))
}

#[derive(Default)]
pub(super) struct Exports<'a> {
    /// All items of the libraries, including private ones.
    defined: BTreeMap<Definition, Item<'a>>,
    items: BTreeMap<String, Item<'a>>,
    paths: BTreeMap<Definition, BTreeSet<String>>,
    /// The modules that the walk is in. One may re-export its parent.
    open_modules: Vec<Option<Definition>>,
}

impl<'a> Exports<'a> {
    pub(super) fn find(libraries: &'a [Value]) -> Self {
        let mut exports = Self::default();
        for library in libraries {
            for entry in library["index"].as_object().into_iter().flat_map(|index| index.values()) {
                if entry["crate_id"] == 0
                    && let Some(definition) = definition(library, &entry["id"])
                {
                    exports.defined.insert(definition, Item { library, entry });
                }
            }
        }

        for library in libraries {
            if let Some(root) = Item::get(library, &library["root"]) {
                exports.add(root.name().to_owned(), root);
            }
        }
        exports
    }

    pub(super) fn items(&self) -> &BTreeMap<String, Item<'a>> {
        &self.items
    }

    /// The item that `id` names in `library`, unless it is a dependency's.
    pub(super) fn resolve(&self, library: &Value, id: &Value) -> Option<Item<'a>> {
        self.defined.get(&definition(library, id)?).copied()
    }

    /// The public paths of the item that `id` names in `library`.
    pub(super) fn paths_of(&self, library: &Value, id: &Value) -> Option<&BTreeSet<String>> {
        self.paths.get(&definition(library, id)?)
    }

    fn add(&mut self, path: String, item: Item<'a>) {
        self.add_members(&path, item);

        // A renamed type may keep its old name as an alias.
        let named_id = match item.kind() {
            ("type_alias", alias) => &alias["type"]["resolved_path"]["id"],
            _ => &item.entry["id"],
        };
        if let Some(definition) = definition(item.library, named_id)
            && self.defined.contains_key(&definition)
        {
            self.paths.entry(definition).or_default().insert(path.clone());
        }

        self.items.insert(path, item);
    }

    fn add_members(&mut self, path: &str, parent: Item<'a>) {
        let parent_definition = definition(parent.library, &parent.entry["id"]);
        if parent_definition.is_some() && self.open_modules.contains(&parent_definition) {
            return;
        }

        self.open_modules.push(parent_definition);
        for member in parent.members() {
            match member.kind() {
                ("use", import) => self.add_reexport(path, member.library, import),
                ("impl", _) => {}
                _ => self.add(format!("{path}::{}", member.name()), member),
            }
        }
        self.open_modules.pop();
    }

    fn add_reexport(&mut self, module: &str, library: &'a Value, import: &Value) {
        let Some(target) = self.resolve(library, &import["id"]) else { return };

        if import["is_glob"] == true {
            self.add_members(module, target);
        } else {
            let name = import["name"].as_str().unwrap_or_default();
            self.add(format!("{module}::{name}"), target);
        }
    }
}
