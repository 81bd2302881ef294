//! Reads and watches Secrets.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::cache::{self, Cached};
use crate::client::Access;
use crate::saved::Spec;
use crate::saved::format::Format;

/// A value could not be read.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("Secret {name} not found in namespace {namespace}")]
    Missing { namespace: String, name: String },
    #[error("key {key} of Secret {name} is missing or not UTF-8")]
    Key { name: String, key: String },
    #[error(transparent)]
    Api(#[from] kube::Error),
}

/// Reads one key of a Secret as UTF-8. Needs the RBAC verb `get` for that Secret.
pub async fn text(
    client: &Client,
    namespace: &str,
    name: &str,
    key: &str,
) -> Result<String, SecretError> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let Some(secret) = secrets.get_opt(name).await? else {
        return Err(SecretError::Missing {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        });
    };

    let value = secret.data.and_then(|mut data| data.remove(key));
    let text = value.and_then(|ByteString(bytes)| String::from_utf8(bytes).ok());
    text.ok_or_else(|| SecretError::Key { name: name.to_owned(), key: key.to_owned() })
}

/// The values of a Secret, by key.
#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Values(pub BTreeMap<String, Vec<u8>>);

/// Watches one Secret, and saves it on disk for restarts. The outer option is `None` until the first list, the inner
/// one if the Secret does not exist. Needs the RBAC verbs `list` and `watch` for it.
pub fn follow(
    server: Access,
    namespace: &str,
    name: &str,
) -> watch::Receiver<Option<Option<Values>>> {
    let namespace = namespace.to_owned();
    let api = move |client| Api::namespaced(client, &namespace);
    // A start without the API server needs the saved copy. While that copy is in use, the API resource is reported as
    // stale.
    let spec = Spec::required(/* name on disk */ "secret").of(/* API resource */ "secrets");
    let saved_as = (spec, Format::json());
    cache::follow_saved::<Values, _>(server, "a Secret", saved_as, api, cache::select_by_name(name))
}

impl Cached for Values {
    type Object = Secret;
    type Name = ();

    fn name(_: &Secret) {}

    fn read(secret: &Secret) -> Option<Self> {
        let values = secret.data.iter().flatten();
        Some(Self(values.map(|(key, ByteString(bytes))| (key.clone(), bytes.clone())).collect()))
    }
}
