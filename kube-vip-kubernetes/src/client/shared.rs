//! Lets clients share a connection. A TLS handshake for each watch and writer of each agent can overload an API server.

use std::sync::{Arc, Weak};
use std::{fmt, fs};

use http::Uri;
use kube::Config;
use parking_lot::Mutex;

use super::transport::Slot;

/// Well below the 100 streams that an API server allows on a connection.
pub(super) const MAX_CLIENTS: u32 = 32;

/// The newest shared connection. It closes when its last client is dropped.
#[derive(Default)]
pub(super) struct SharedSlot(Mutex<Option<(Identity, Weak<Slot>)>>);

/// The settings that a TLS handshake depends on. Tokens are sent with each request.
#[derive(PartialEq)]
struct Identity {
    cluster_url: Uri,
    proxy_url: Option<Uri>,
    server_name: Option<String>,
    root_certificates: Option<Vec<Vec<u8>>>,
    inline_certificate: Option<String>,
    /// The content of the client certificate's file.
    certificate_file: Option<Vec<u8>>,
}

impl Identity {
    /// Copies the TLS settings from `config`, and reads the client certificate's file.
    fn new(config: &Config) -> Self {
        let user = &config.auth_info;
        Self {
            cluster_url: config.cluster_url.clone(),
            proxy_url: config.proxy_url.clone(),
            server_name: config.tls_server_name.clone(),
            root_certificates: config.root_cert.clone(),
            inline_certificate: user.client_certificate_data.clone(),
            certificate_file: user.client_certificate.as_ref().and_then(|path| fs::read(path).ok()),
        }
    }
}

impl SharedSlot {
    /// Returns the slot that holds the HTTP/2 connection for a new client. The client shares the
    /// most recent slot if that has the same server and TLS credentials and is not full. Otherwise
    /// it gets a new slot, which later clients may share.
    pub(super) fn join(&self, config: &Config) -> Arc<Slot> {
        let identity = Identity::new(config);

        let mut newest = self.0.lock();
        // Each client holds one strong reference to its slot.
        let slot = if let Some((newest_identity, newest_slot)) = newest.take()
            && newest_identity == identity
            && newest_slot.strong_count() < MAX_CLIENTS as usize
        {
            newest_slot.upgrade().unwrap_or_default()
        } else {
            Arc::default()
        };

        *newest = Some((identity, Arc::downgrade(&slot)));
        slot
    }
}

impl fmt::Debug for SharedSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedSlot").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_shared_by_a_limited_number_of_clients_with_one_identity() {
        let (shared, mut config) = (SharedSlot::default(), Config::new(Uri::from_static("/")));
        let first: Vec<_> = (0..MAX_CLIENTS).map(|_| shared.join(&config)).collect();
        assert!(first.iter().all(|slot| Arc::ptr_eq(slot, &first[0])));
        let second = shared.join(&config);
        assert!(!Arc::ptr_eq(&second, &first[0]));
        config.auth_info.client_certificate_data = Some("renewed".to_owned());
        assert!(!Arc::ptr_eq(&shared.join(&config), &second));
    }
}
