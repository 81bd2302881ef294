//! Reads and writes a Lease, converting between API objects and election records.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use k8s_openapi::api::coordination::v1::LeaseSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};

use super::{
    Answer, LeaseName, ObservedLease, Observer, Record, Request, Snapshot, Timing, shards, snapshot,
};
use crate::client::{Access, LazyClient};
use crate::error;
use crate::objects::Lease;

/// Metadata versions retained for later writes. Small, because a host may watch hundreds of Leases.
const MAX_RECENT: usize = 3;

/// A dedicated client for Leases, so that other requests cannot delay renewals. The candidate handles retries.
///
/// # Errors
///
/// The configuration's certificates or token cannot be used.
pub fn client(access: &Access, mut config: kube::Config, timing: &Timing) -> kube::Result<Client> {
    config.connect_timeout = Some(timing.request());
    access.client(config)
}

/// Changes the annotations of an existing Lease, and leaves its record as it is.
///
/// # Errors
///
/// A request failed, or the Lease was written meanwhile.
pub async fn annotate(
    server: &Access,
    lease: &LeaseName,
    change: impl FnOnce(&mut BTreeMap<String, String>),
) -> Result<(), String> {
    let update = async {
        let client = LazyClient::new(server.clone()).client().await?;
        let api = Api::<Lease>::namespaced(client, &lease.namespace);
        let mut object = api.get(&lease.name).await?;
        change(object.annotations_mut());
        api.replace(&lease.name, &PostParams::default(), &object).await
    };
    update.await.map(drop).map_err(|error| error::of_request(&error))
}

/// One Lease on the API server.
pub(super) struct LeaseApi {
    api: Api<Lease>,
    name: LeaseName,
    annotations: BTreeMap<String, String>,
    /// The number of shards, if this Lease is the first shard.
    shard_count: Option<u32>,
    /// The object whose deletion garbage-collects the Lease.
    owner: Option<OwnerReference>,
    /// Recently seen metadata, so that writes preserve labels and annotations added by others.
    recent_metadata: VecDeque<ObjectMeta>,
    pub(super) observer: Option<Arc<dyn Observer>>,
}

impl LeaseApi {
    pub(super) fn new(
        client: Client,
        name: LeaseName,
        annotations: BTreeMap<String, String>,
        shard_count: Option<u32>,
        owner: Option<OwnerReference>,
    ) -> Self {
        let api = Api::namespaced(client, &name.namespace);
        Self {
            api,
            name,
            annotations,
            shard_count,
            owner,
            recent_metadata: VecDeque::new(),
            observer: None,
        }
    }

    pub(super) fn set_client(&mut self, client: Client) {
        self.api = Api::namespaced(client, &self.name.namespace);
    }

    /// Converts a Lease from the API server into its `resourceVersion` and election record. Also
    /// passes it to the observer, and keeps its metadata, so that a later write preserves labels
    /// and annotations.
    pub(super) fn observe(&mut self, lease: Option<Lease>) -> ObservedLease {
        if let (Some(observer), Some(lease)) = (&self.observer, &lease) {
            observer.observe_annotations(lease.annotations());
            observer.observe(&Snapshot::of(lease));
        }

        let Some(Lease { metadata, spec }) = lease else { return ObservedLease { lease: None } };
        let version = metadata.resource_version.clone().unwrap_or_default();
        let record = spec.as_ref().map(record).unwrap_or_default();

        self.remember_metadata(metadata);
        ObservedLease { lease: Some((version, record)) }
    }

    /// Adds the metadata of one version of the Lease to the `MAX_RECENT` that are kept.
    fn remember_metadata(&mut self, metadata: ObjectMeta) {
        // Most versions arrive twice: as a response and through the watch.
        self.recent_metadata.retain(|known| known.resource_version != metadata.resource_version);
        if self.recent_metadata.len() == MAX_RECENT {
            self.recent_metadata.pop_front();
        }
        self.recent_metadata.push_back(metadata);
    }

    /// Returns a future that reads, replaces or creates the Lease, as `request` asks. Pass its
    /// result to [`Self::classify_response`].
    pub(super) fn send(
        &self,
        request: Request,
    ) -> impl Future<Output = kube::Result<Option<Lease>>> + Send + use<> {
        let api = self.api.clone();
        let name = self.name.name.clone();
        let write = match request {
            Request::Look => None,
            Request::Write { over: expected_version, record } => {
                let exists = expected_version.is_some();
                Some((exists, self.build_lease(expected_version, &record)))
            }
        };

        async move {
            let Some((exists, lease)) = write else { return api.get_opt(&name).await };

            let params = PostParams::default();
            if exists {
                api.replace(&name, &params, &lease).await.map(Some)
            } else {
                api.create(&params, &lease).await.map(Some)
            }
        }
    }

    /// Converts the result of a read or write into an answer for the election state machine, and an
    /// error to log. A write conflict is normal in an election, so it yields no error.
    pub(super) fn classify_response(
        &mut self,
        is_read: bool,
        result: kube::Result<Option<Lease>>,
    ) -> (Answer, Option<kube::Error>) {
        match result {
            Ok(lease) => match self.observe(lease) {
                ObservedLease { lease: Some((version, _)) } if !is_read => {
                    (Answer::Written(version), None)
                }
                // A read yields the Lease's current state. A successful write always returns a Lease, and is handled
                // above.
                observed => (Answer::Is(observed), None),
            },
            Err(error) if !is_read && self.is_write_conflict(&error) => (Answer::Conflict, None),
            // The response is lost or an error. That says nothing about who holds the Lease.
            Err(error) => (Answer::Lost, Some(error)),
        }
    }

    /// Whether a write has failed because the Lease was changed, created or deleted concurrently.
    fn is_write_conflict(&self, error: &kube::Error) -> bool {
        let kube::Error::Api(status) = error else { return false };
        status.code == 409 || (status.code == 404 && self.has_seen_lease())
    }

    /// Whether the Lease has ever been seen. If not, a write creates it, so a 404 to a write means that the namespace
    /// is missing.
    fn has_seen_lease(&self) -> bool {
        !self.recent_metadata.is_empty()
    }

    /// Builds the Lease object to write, with the election `record` and this agent's annotations. `expected_version` is
    /// the `resourceVersion` that it replaces, or `None` for a new Lease.
    fn build_lease(&self, expected_version: Option<String>, record: &Record) -> Lease {
        let mut metadata = self.metadata_of_version(expected_version);

        if let Some(owner) = &self.owner
            && metadata.owner_references.as_ref().is_none_or(Vec::is_empty)
        {
            metadata.owner_references = Some(vec![owner.clone()]);
        }

        // If the addresses are sharded over several Leases, the first one records how many there are.
        let shard_annotation =
            self.shard_count.map(|count| shards::count_annotation(count, record));
        if !self.annotations.is_empty() || shard_annotation.is_some() {
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.extend(self.annotations.clone());
            annotations.extend(shard_annotation);
        }

        if let Some(observer) = &self.observer {
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.extend(snapshot::annotations(&**observer, record));
        }

        Lease { metadata, spec: Some(spec(record)) }
    }

    /// The metadata that the Lease had at this `resourceVersion`, so that a write preserves its labels and annotations.
    /// For a new Lease (`None`) or a version that is not remembered, it has only the name, namespace and version.
    fn metadata_of_version(&self, version: Option<String>) -> ObjectMeta {
        if version.is_some()
            && let Some(metadata) =
                self.recent_metadata.iter().find(|known| known.resource_version == version)
        {
            return metadata.clone();
        }

        ObjectMeta {
            name: Some(self.name.name.clone()),
            namespace: Some(self.name.namespace.clone()),
            resource_version: version,
            ..ObjectMeta::default()
        }
    }
}

/// Extracts the election record from a Lease's `spec`. Missing fields default to empty or zero, as
/// in client-go.
pub(super) fn record(spec: &LeaseSpec) -> Record {
    Record {
        holder: spec.holder_identity.clone().unwrap_or_default(),
        seconds: from_api_number(spec.lease_duration_seconds),
        acquired: from_api_time(spec.acquire_time.as_ref()),
        renewed: from_api_time(spec.renew_time.as_ref()),
        transitions: from_api_number(spec.lease_transitions),
    }
}

/// The `spec` as client-go writes it: all five fields, always.
pub(super) fn spec(record: &Record) -> LeaseSpec {
    LeaseSpec {
        holder_identity: Some(record.holder.clone()),
        lease_duration_seconds: Some(to_api_number(record.seconds)),
        acquire_time: Some(to_api_time(record.acquired)),
        renew_time: Some(to_api_time(record.renewed)),
        lease_transitions: Some(to_api_number(record.transitions)),
        ..LeaseSpec::default()
    }
}

fn from_api_number(number: Option<i32>) -> u32 {
    u32::try_from(number.unwrap_or_default()).unwrap_or(0)
}

fn to_api_number(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

fn from_api_time(time: Option<&MicroTime>) -> i64 {
    time.map_or(0, |MicroTime(timestamp)| timestamp.as_microsecond())
}

fn to_api_time(microseconds: i64) -> MicroTime {
    MicroTime(Timestamp::from_microsecond(microseconds).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_written_as_client_go_writes_it() {
        let written = Record {
            holder: "n1".to_owned(),
            seconds: 15,
            acquired: 1_700_000_000_000_000,
            renewed: 1_700_000_002_000_500,
            transitions: 3,
        };
        let spec = spec(&written);
        assert_eq!(record(&spec), written);
        let json = serde_json::to_string(&spec).unwrap();
        // Go requires exactly six fractional digits.
        assert!(json.contains(r#""renewTime":"2023-11-14T22:13:22.000500Z""#), "{json}");
        assert!(json.contains(r#""acquireTime":"2023-11-14T22:13:20.000000Z""#), "{json}");
    }

    #[test]
    fn a_released_lease_keeps_its_empty_holder() {
        let json = serde_json::to_string(&spec(&Record::default())).unwrap();
        assert!(json.contains(r#""holderIdentity":"""#), "{json}");
    }
}
