//! Encodings of fields in the saved cluster state, for `#[serde(with)]`.

/// A shared or interned string.
pub(crate) mod text {
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(text: &str, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(text)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: From<String>>(
        input: D,
    ) -> Result<T, D::Error> {
        String::deserialize(input).map(T::from)
    }
}

/// Networks in CIDR notation.
pub mod networks {
    use ipnet::IpNet;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(all: &[IpNet], out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(all.iter().map(IpNet::to_string))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<IpNet>, D::Error> {
        let texts = Vec::<String>::deserialize(input)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}
