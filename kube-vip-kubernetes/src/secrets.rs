//! Values out of Secrets.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use tokio::sync::watch;

use crate::cache::{self, Kept};
use crate::client::Access;

/// A value could not be read.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// There is no such object.
    #[error("there is no Secret {name} in the namespace {namespace}")]
    Missing {
        /// Where it was looked for.
        namespace: String,
        /// What was looked for.
        name: String,
    },
    /// It has no such key, or no text there.
    #[error("the Secret {name} has no text under the key {key}")]
    Key {
        /// The Secret.
        name: String,
        /// The key.
        key: String,
    },
    /// The API server did not give it.
    #[error(transparent)]
    Api(#[from] kube::Error),
}

/// Reads the text that a Secret has under a key. Needs the verb `get` for that one object.
///
/// # Errors
///
/// It is not there, or the API server does not say.
pub async fn text(
    client: &Client,
    namespace: &str,
    name: &str,
    key: &str,
) -> Result<String, SecretError> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let missing =
        || SecretError::Missing { namespace: namespace.to_owned(), name: name.to_owned() };
    let secret = secrets.get_opt(name).await?.ok_or_else(missing)?;
    let value = secret.data.and_then(|mut data| data.remove(key));
    let text = value.and_then(|value| String::from_utf8(value.0).ok());
    text.ok_or_else(|| SecretError::Key { name: name.to_owned(), key: key.to_owned() })
}

/// The values of a Secret, by key.
#[derive(PartialEq, Eq)]
pub struct Values(pub BTreeMap<String, Vec<u8>>);

/// Follows one Secret as [`own_node::follow`](crate::own_node::follow) does a Node. Needs `list` and `watch` for it.
pub fn follow(
    server: Access,
    namespace: &str,
    name: &str,
) -> watch::Receiver<Option<Option<Values>>> {
    let namespace = namespace.to_owned();
    let api = move |client| Api::namespaced(client, &namespace);
    cache::follow::<Values, _>(server, "a Secret", api, cache::named(name))
}

impl Kept for Values {
    type Object = Secret;
    type Name = ();

    fn name(_: &Secret) {}

    fn read(secret: &Secret) -> Option<Self> {
        let values = secret.data.iter().flatten();
        Some(Self(values.map(|(key, value)| (key.clone(), value.0.clone())).collect()))
    }
}
