use std::sync::atomic::AtomicUsize;

use k8s_openapi::api::core::v1::Secret;
use kube::runtime::watcher::Event;
use tokio::time::timeout;

use super::format::{Format, SERVICES, SLICES};
use super::*;
use crate::cache::Reflector;
use crate::client::Access;
use crate::nodes::Nodes;
use crate::own_node::OwnNode;
use crate::pools::networks::ServiceNetworks;
use crate::secrets::Values;
use crate::store::Entries;

const AGE: Duration = Duration::from_secs(100);
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Default)]
struct Memory {
    parts: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    writes: Arc<AtomicUsize>,
}

impl Memory {
    fn with(parts: &[(&str, &str)]) -> Self {
        let parts = parts.iter().map(|(name, text)| ((*name).into(), (*text).into())).collect();
        Self { parts: Arc::new(Mutex::new(parts)), ..Self::default() }
    }

    fn access(&self) -> Access {
        Access::default().with_storage(self.clone())
    }
}

impl Storage for Memory {
    fn exists(&self, part: &str) -> bool {
        self.parts.lock().contains_key(part)
    }

    fn read(&self, part: &str) -> Result<(Vec<u8>, Duration), String> {
        Ok((self.parts.lock().get(part).ok_or("missing")?.clone(), AGE))
    }

    fn write(
        &self,
        part: &str,
        content: &dyn Fn(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), String> {
        let mut bytes = Vec::new();
        content(&mut bytes).unwrap();
        self.parts.lock().insert(part.to_owned(), bytes);
        self.writes.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// A failure means that upgraded agents would ignore the state of their predecessors.
#[test]
fn format_1_is_stable() {
    fn check<T>(format: &Format<T>, name: &str) {
        let path = format!("{}/../fuzz/corpus/saved/{name}", env!("CARGO_MANIFEST_DIR"));
        let sample = std::fs::read_to_string(path).unwrap();
        let value = (format.read)(sample.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(format.encode(&value)).unwrap(), sample);
    }
    check(&SERVICES, "services");
    check(&SLICES, "endpointslices");
    check(&Format::<Nodes>::json(), "nodes");
    check(&Format::<OwnNode>::json(), "own-node");
    check(&Format::<ServiceNetworks>::json(), "service-networks");
    check(&Format::<Values>::json(), "secret");
    check(&Format::<Entries>::json(), "dhcp");
}

#[tokio::test]
async fn required_parts_are_restored_together_or_not_at_all() {
    for (parts, expected) in [
        (&[("a", "1"), ("b", "2")][..], Some([Some(1), Some(2)])),
        (&[("a", "1"), ("b", "")], Some([Some(1), None])),
        (&[("a", "1"), ("b", "x")], None),
        (&[("a", "1")], None),
    ] {
        let server = Memory::with(parts).access();
        let both = ["a", "b"].map(|name| Part::<u8>::required(server.saved(), name));
        assert_eq!(server.saved().restore().await, expected.is_some(), "{parts:?}");
        assert_eq!(both.map(|it| it.get()), expected.unwrap_or_default(), "{parts:?}");
    }
}

#[tokio::test]
async fn restoring_keeps_a_listed_value() {
    let server = Memory::with(&[("a", "1"), ("b", "2")]).access();
    let both = ["a", "b"].map(|name| Part::<u8>::required(server.saved(), name));
    both[0].set(7);
    assert!(server.saved().restore().await);
    assert_eq!(both.map(|it| it.get()), [Some(7), Some(2)]);
}

#[tokio::test]
async fn an_optional_part_restores_itself_in_an_outage() {
    let server = Memory::with(&[("a", "1")]).access();
    let mut value = Part::<u8>::optional(server.saved(), "a").subscribe();
    assert_eq!(*timeout(TIMEOUT, value.wait_for(Option::is_some)).await.unwrap().unwrap(), Some(1));
}

#[tokio::test]
async fn a_restored_watch_is_stale_and_hidden_from_writers_until_it_is_listed() {
    let server = Memory::with(&[("secret", r#"{"key":[1]}"#)]).access();
    let spec = Spec::required("secret").of("secrets");
    let (mut reflector, cache) =
        Reflector::<Option<Values>>::saved("a Secret", &server, spec, Format::json());
    assert!(server.saved().restore().await);
    assert!(matches!(&*cache.borrow(), Some(Some(Values(values))) if values["key"] == [1]));
    let mut confirmed = server.saved().confirmed(cache);
    reflector.handle::<Values>(Ok(Event::Init));
    reflector.handle::<Values>(Ok(Event::InitApply(Secret::default())));
    assert!(timeout(SETTLE_TIME * 2, confirmed.changed()).await.is_err());
    assert!(server.freshness().resources()["secrets"].is_some());
    assert!(server.freshness().saved_age() >= Some(AGE));

    reflector.handle::<Values>(Ok(Event::InitDone));
    assert!(server.freshness().resources().is_empty() && !server.saved().is_in_use());
    timeout(TIMEOUT, confirmed.changed()).await.unwrap().unwrap();
    assert!(matches!(&*confirmed.borrow(), Some(Some(Values(values))) if values.is_empty()));
}

#[tokio::test]
async fn changes_are_batched_and_the_last_is_saved_on_close() {
    let memory = Memory::with(&[("a", "0"), ("unchanged", "0")]);
    let server = memory.access();
    let [part, unchanged] = ["a", "unchanged"].map(|it| Part::<u32>::required(server.saved(), it));
    assert!(server.saved().restore().await);
    server.saved().start_saving();
    let started = Instant::now();
    for number in 1..=100 {
        part.set(number);
        unchanged.set(0);
        sleep(Duration::from_millis(5)).await;
    }
    server.saved().close(true).await;
    assert_eq!(memory.read("a").unwrap().0, b"100");
    let writes = memory.writes.load(Ordering::SeqCst) as u64;
    assert!(writes <= started.elapsed().as_secs() + 12, "{writes} writes");
}

#[tokio::test(start_paused = true)]
async fn early_changes_are_saved_at_once_and_constant_ones_each_second() {
    let memory = Memory::default();
    let server = memory.access();
    let part = Part::<u32>::required(server.saved(), "a");
    server.saved().start_saving();

    for number in 1..=300 {
        part.set(number);
        sleep(Duration::from_millis(200)).await;
        if number <= 10 {
            assert_eq!(memory.read("a").unwrap().0, number.to_string().as_bytes());
        }
    }

    let writes = memory.writes.load(Ordering::SeqCst);
    assert!((60..=72).contains(&writes), "{writes} writes in a minute");
}
