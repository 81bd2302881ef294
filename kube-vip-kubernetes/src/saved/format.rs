//! The JSON encoding of cached objects. `fuzz/corpus/saved/` has a sample of each, which must stay readable.

use std::io::{BufWriter, Write};
use std::sync::Arc;

pub(crate) use kube_vip_types::format::networks;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Symbol;
use crate::services::{Backend, Name, Service, Services, Slice, Slices};

/// How a part is encoded. This is not a trait, because `CowMap` and serde both belong to other crates.
pub(crate) struct Format<T> {
    pub(super) write: fn(&T, &mut BufWriter<&mut dyn Write>) -> serde_json::Result<()>,
    pub(super) read: fn(&[u8]) -> serde_json::Result<T>,
}

impl<T: Serialize + DeserializeOwned> Format<T> {
    pub(crate) fn json() -> Self {
        Self {
            write: |value, out| serde_json::to_writer(out, value),
            read: |content| serde_json::from_slice(content),
        }
    }
}

/// A list of names and Services.
pub(crate) const SERVICES: Format<Services> = Format {
    write: |services, out| {
        let entries = services.iter().map(|(name, service)| (name, &**service));
        serde_json::Serializer::new(out).collect_seq(entries)
    },
    read: |content| {
        let entries: Vec<(Name, Box<Service>)> = serde_json::from_slice(content)?;
        Ok(entries.into_iter().map(|(name, service)| (name, Arc::from(service))).collect())
    },
};

/// A list of Service names and slices.
pub(crate) const SLICES: Format<Slices> = Format {
    write: |slices, out| serde_json::Serializer::new(out).collect_seq(slices.with_services()),
    read: |content| {
        let mut slices = Slices::default();
        for (service, slice) in serde_json::from_slice::<Vec<(Name, Slice)>>(content)? {
            slices.add(service, slice);
        }
        Ok(slices)
    },
};

/// Backends as arrays of address, port, weight and node: field names would double the size of the largest part.
pub(crate) mod backends {
    use super::{Arc, Backend, Deserialize as _, Deserializer, Serializer, Symbol};

    /// Writes the backends, except unready ones, as compact arrays of address, port, weight and
    /// node.
    pub(crate) fn serialize<S: Serializer>(all: &[Backend], out: S) -> Result<S::Ok, S::Error> {
        // Unready and terminating endpoints both have weight 0, so this format could not tell them apart.
        let serving = all.iter().filter(|backend| !backend.is_unready());
        out.collect_seq(serving.map(|backend| {
            (backend.address, backend.port, backend.weight, backend.node.map(Symbol::as_str))
        }))
    }

    /// Reads backends from arrays of address, port, weight and node.
    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Arc<[Backend]>, D::Error> {
        let rows = Vec::<(_, _, _, Option<String>)>::deserialize(input)?.into_iter();
        let backends = rows.map(|(address, port, weight, node)| Backend {
            address,
            port,
            weight,
            node: node.map(Symbol::from),
        });
        Ok(backends.collect())
    }
}

/// The entry point for fuzzers. Each format that accepts `content` must reproduce its value.
#[cfg(feature = "testing")]
pub fn saved_part(content: &[u8]) {
    use crate::nodes::Nodes;
    use crate::own_node::OwnNode;
    use crate::pools::networks::ServiceNetworks;
    use crate::secrets::Values;
    use crate::store::Entries;

    fn check<T>(format: &Format<T>, content: &[u8]) {
        let Ok(value) = (format.read)(content) else { return };
        let encoded = format.encode(&value);
        let decoded = (format.read)(&encoded).expect("written content is readable");
        assert_eq!(format.encode(&decoded), encoded);
    }

    check(&SERVICES, content);
    check(&SLICES, content);
    check(&Format::<Nodes>::json(), content);
    check(&Format::<OwnNode>::json(), content);
    check(&Format::<ServiceNetworks>::json(), content);
    check(&Format::<Values>::json(), content);
    check(&Format::<Entries>::json(), content);
}

#[cfg(any(test, feature = "testing"))]
impl<T> Format<T> {
    pub(super) fn encode(&self, value: &T) -> Vec<u8> {
        let mut content = Vec::new();
        let mut out = BufWriter::new(&mut content as &mut dyn Write);
        (self.write)(value, &mut out).expect("writing to memory succeeds");
        drop(out);
        content
    }
}
