//! Moves passwords from a DaemonSet, which many may read, to a Secret.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::settings::{self, OtherFamily, Settings};

/// The variables whose values contain a password, with those values.
pub fn passwords(settings: &Settings) -> Vec<(&'static str, &str)> {
    let values =
        settings.values().iter().filter(|value| value.setting.secret && has_password(value));
    values.filter_map(|value| Some((value.setting.variable?, value.text.as_str()))).collect()
}

fn has_password(value: &settings::Value) -> bool {
    if value.setting.variable != Some("bgp_peers") {
        return !value.text.is_empty();
    }
    let routers = settings::routers(&value.text, OtherFamily::default());
    !routers.is_ok_and(|routers| routers.iter().all(|router| router.password.is_none()))
}

/// Returns the DaemonSet, preceded by a Secret with its passwords if it has any.
pub fn with_secret(mut daemon_set: Value, settings: &Settings) -> Vec<Value> {
    let metadata = &daemon_set["metadata"];
    let name = format!("{}-passwords", metadata["name"].as_str().unwrap_or_default());
    let metadata = json!({ "name": name, "namespace": metadata["namespace"] });

    let template = &mut daemon_set["spec"]["template"];
    let passwords = passwords(settings);
    let mut data = Map::new();
    for variable in template["spec"]["containers"][0]["env"].as_array_mut().into_iter().flatten() {
        if let Some(&(key, text)) = passwords.iter().find(|(key, _)| variable["name"] == *key) {
            data.insert(key.to_owned(), json!(STANDARD.encode(text)));
            *variable = json!({ "name": key, "valueFrom": { "secretKeyRef": { "key": key, "name": name } } });
        }
    }
    if data.is_empty() {
        return vec![daemon_set];
    }

    // A changed Secret restarts no Pod by itself. Two bytes notice a change, and are too few to confirm a guess.
    let digest = Sha256::digest(json!(data).to_string());
    template["metadata"]["annotations"]["kube-vip.io/passwords-version"] =
        json!(u16::from_be_bytes([digest[0], digest[1]]).to_string());

    let secret =
        json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data });
    vec![secret, daemon_set]
}
