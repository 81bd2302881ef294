//! Reads EndpointSlices, or Endpoints while RBAC allows only those, as the roles of Go kube-vip before 1.0 do.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use k8s_openapi::NamespaceResourceScope;
use kube::api::ListParams;
use kube::runtime::watcher::{self, Config, Event, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::time::sleep;
use tracing::{info, warn};

use super::core_endpoints::{Converter, Endpoints};
use crate::cache::SMALL_PAGE_SIZE;
use crate::client::ResponseTooLarge;
use crate::error::is_forbidden;
use crate::objects::EndpointSlice;
use crate::services::slices::SERVICE;
use crate::services::{Name, api};

const PAGE_SIZE: u32 = 250;

/// How often an agent that reads Endpoints checks whether its role has changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

type SliceEvent = watcher::Result<Event<EndpointSlice>>;

#[derive(Default)]
pub(super) struct Source {
    namespace: Option<String>,
    reads_endpoints: AtomicBool,
    needs_small_pages: AtomicBool,
}

impl Source {
    pub(super) fn new(namespace: Option<String>) -> Arc<Self> {
        Arc::new(Self { namespace, ..Self::default() })
    }

    /// Starts a watch of EndpointSlices that falls back to Endpoints while RBAC forbids them. The caller must start a
    /// new watch after any error. If that was an oversized response, later watches list with smaller pages.
    pub(super) fn watch(self: Arc<Self>, client: Client) -> impl Stream<Item = SliceEvent> + Send {
        let source = Arc::clone(&self);
        let slice_events = watcher(self.api(&client), self.config());
        let events =
            slice_events.flat_map(move |event| source.forward_or_fall_back(&client, event));

        events.inspect_err(move |error| {
            if ResponseTooLarge::has_caused(error) {
                self.needs_small_pages.store(true, Ordering::Relaxed);
            }
        })
    }

    /// Turns an event of the EndpointSlice watch into a stream, which normally has just that event.
    ///
    /// If RBAC has refused to list EndpointSlices, the stream instead watches the older Endpoints API. The
    /// EndpointSlice watch lists again when the stream ends. Once such a list is complete, this records that Endpoints
    /// are no longer read.
    fn forward_or_fall_back(
        self: &Arc<Self>,
        client: &Client,
        event: SliceEvent,
    ) -> BoxStream<'static, SliceEvent> {
        match event {
            Err(watcher::Error::InitialListFailed(error)) if is_forbidden(&error) => {
                let fallback = Arc::clone(self).fall_back(client.clone(), error);
                stream::once(fallback).flatten().boxed()
            }
            event => {
                if matches!(event, Ok(Event::InitDone)) {
                    self.set_reads_endpoints(false);
                }
                stream::iter([event]).boxed()
            }
        }
    }

    /// Handles a `refusal` to list EndpointSlices. If RBAC allows Endpoints instead, watches those
    /// and converts them into slice events until slices can be listed. Otherwise the stream yields
    /// just the refusal.
    async fn fall_back(
        self: Arc<Self>,
        client: Client,
        refusal: kube::Error,
    ) -> BoxStream<'static, SliceEvent> {
        let endpoints: Api<Endpoints> = self.api(&client);
        let slices: Api<EndpointSlice> = self.api(&client);

        // An API server that is starting refuses everything for a moment. So if it allows Endpoints now, check that it
        // still refuses slices.
        let allows_only_endpoints = can_list(&endpoints).await && !can_list(&slices).await;
        if !allows_only_endpoints {
            return stream::iter([Err(watcher::Error::InitialListFailed(refusal))]).boxed();
        }
        self.set_reads_endpoints(true);

        let mut converter = Converter::default();
        watcher(endpoints, self.config())
            .map_ok(move |event| stream::iter(converter.convert(event)).map(Ok))
            .try_flatten()
            .take_until(wait_for_permission(slices))
            .boxed()
    }

    /// Lists the slices of one Service, page by page. While RBAC allows only Endpoints, converts the Service's
    /// Endpoints object instead.
    pub(super) async fn list(
        &self,
        client: Client,
        service: &Name,
    ) -> kube::Result<Vec<EndpointSlice>> {
        if self.reads_endpoints.load(Ordering::Relaxed) {
            let api: Api<Endpoints> = Api::namespaced(client, &service.namespace);
            let by_name = ListParams::default().fields(&format!("metadata.name={}", service.name));
            let list = api.list(&by_name).await?;
            return Ok(list.into_iter().flat_map(Endpoints::into_slices).collect());
        }

        let api: Api<EndpointSlice> = Api::namespaced(client, &service.namespace);
        let label = format!("{SERVICE}={}", service.name);
        let mut page = ListParams::default().labels(&label).limit(SMALL_PAGE_SIZE);
        let mut all = Vec::new();
        loop {
            let list = api.list(&page).await?;
            all.extend(list.items);
            match list.metadata.continue_.filter(|next| !next.is_empty()) {
                Some(next) => page = page.continue_token(&next),
                None => return Ok(all),
            }
        }
    }

    /// Records whether Endpoints are read in place of EndpointSlices, and logs a change.
    fn set_reads_endpoints(&self, reads_endpoints: bool) {
        if self.reads_endpoints.swap(reads_endpoints, Ordering::Relaxed) == reads_endpoints {
            return;
        }

        if reads_endpoints {
            warn!(
                "no permission to list EndpointSlices; using Endpoints, which lack terminating \
                 Pods and a second IP family; apply `kube-vip manifest rbac`"
            );
        } else {
            info!("using EndpointSlices instead of Endpoints");
        }
    }

    /// Returns the API for `K` in the configured namespace, or in all namespaces.
    fn api<K>(&self, client: &Client) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned,
    {
        let make_api = api(self.namespace.as_deref());
        make_api(client.clone())
    }

    fn config(&self) -> Config {
        let is_small = self.needs_small_pages.load(Ordering::Relaxed);
        Config::default().page_size(if is_small { SMALL_PAGE_SIZE } else { PAGE_SIZE })
    }
}

async fn can_list<K: Clone + DeserializeOwned + Debug>(api: &Api<K>) -> bool {
    api.list(&ListParams::default().limit(1)).await.is_ok()
}

async fn wait_for_permission(slices: Api<EndpointSlice>) {
    loop {
        sleep(RECHECK_INTERVAL).await;
        if can_list(&slices).await {
            return;
        }
    }
}
