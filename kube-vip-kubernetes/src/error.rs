//! Formats API errors for operators, with remedies.

use std::collections::BTreeMap;

use kube::Error;
use kube::core::Status;
use kube::runtime::watcher;

use crate::client::NotConfigured;

/// kubeadm's admin user, as it appears in API error messages.
const KUBEADM_ADMIN: &str = r#"User "kubernetes-admin""#;

/// The last error of a repeated operation, so that the log has each error and each recovery once.
#[derive(Debug, Default)]
pub(crate) struct LastError(Option<String>);

impl LastError {
    /// Records the result of an attempt, where `None` means success. Calls `failed` if the error
    /// differs from the previous one, and `recovered` on the first success after an error.
    ///
    /// Logging is left to these callbacks, so that log lines show the caller's module.
    pub(crate) fn note(
        &mut self,
        error: Option<String>,
        failed: impl FnOnce(&str),
        recovered: impl FnOnce(),
    ) {
        if error != self.0 {
            match &error {
                Some(error) => failed(error),
                None => recovered(),
            }
            self.0 = error;
        }
    }

    /// Whether `error` equals the error that was logged last.
    pub(crate) fn is(&self, error: &str) -> bool {
        self.0.as_deref() == Some(error)
    }
}

/// [`LastError`] for an operation on many objects, where one's success is not another's recovery.
#[derive(Debug)]
pub(crate) struct LastErrors<K> {
    failing: BTreeMap<K, String>,
    logged: LastError,
}

impl<K: Ord + Clone> LastErrors<K> {
    pub(crate) fn new() -> Self {
        Self { failing: BTreeMap::new(), logged: LastError::default() }
    }

    /// Records the result of an attempt on the object `key`, where `None` means success. Calls
    /// `failed` for a new error, and `recovered` only once no object fails any more.
    pub(crate) fn record(
        &mut self,
        key: &K,
        error: Option<String>,
        failed: impl FnOnce(&str),
        recovered: impl FnOnce(),
    ) {
        let previous = self.failing.remove(key);
        if let Some(error) = &error {
            self.failing.insert(key.clone(), error.clone());
        }

        let have_all_recovered = self.failing.is_empty();
        let is_new_error = error.is_some() && error != previous;
        if have_all_recovered || is_new_error {
            // `logged` remembers the last reported error. It calls `failed` if this one differs, and `recovered` only
            // if there has been one.
            self.logged.note(error, failed, recovered);
        }
    }

    /// Forgets the objects that will not be tried again.
    pub(crate) fn retain(&mut self, is_pending: impl Fn(&K) -> bool) {
        self.failing.retain(|key, _| is_pending(key));
    }
}

/// Describes a failed request by the API server's response, or else by the error's root cause, such as
/// `connection refused`. An RBAC denial keeps the server's message, which names verb and resource.
pub(crate) fn of_request(error: &Error) -> String {
    if let Error::Api(status) = error {
        return of_status(status);
    }

    let mut root_cause: &dyn std::error::Error = error;
    while let Some(cause) = root_cause.source() {
        root_cause = cause;
    }
    root_cause.to_string()
}

/// Describes a failed watch.
pub(crate) fn of_watch(error: &watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => of_request(error),
        watcher::Error::WatchError(status) => of_status(status),
        watcher::Error::NoResourceVersion => error.to_string(),
    }
}

/// Whether the credentials are rejected or missing, so that reloading them may help.
pub(crate) fn is_unauthenticated(error: &Error) -> bool {
    match error {
        Error::Api(status) => status.code == 401,
        Error::Service(error) => error.is::<NotConfigured>(),
        _ => false,
    }
}

pub(crate) fn is_forbidden(error: &Error) -> bool {
    matches!(error, Error::Api(status) if status.code == 403)
}

/// Describes an error response of the API server. For an RBAC denial, it adds how to grant the
/// permission.
fn of_status(Status { code, message, reason, .. }: &Status) -> String {
    let detail = if message.is_empty() { reason } else { message };
    match code {
        403 if detail.contains(KUBEADM_ADMIN) => format!(
            "{detail}; kubeadm grants this user's RBAC permissions, in many versions through \
             the VIP, so this host needs /etc/kubernetes/super-admin.conf next to admin.conf, \
             as in the manifest from `kube-vip kubeadm init`"
        ),
        403 => format!(
            "{detail}; `kube-vip manifest rbac` prints the required RBAC rules (some need \
             --features)"
        ),
        _ => format!("{detail} ({code})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(code: u16, message: &str) -> Box<Status> {
        Status::failure(message, "Reason").with_code(code).boxed()
    }

    #[test]
    fn each_error_and_each_recovery_is_reported_once() {
        let (mut last, mut errors, mut recoveries) = (LastError::default(), String::new(), 0);
        for error in [None, Some("a"), Some("a"), Some("b"), None, None, Some("b")] {
            last.note(error.map(str::to_owned), |it| errors.push_str(it), || recoveries += 1);
        }
        assert_eq!((errors.as_str(), recoveries), ("abb", 1));
    }

    #[test]
    fn one_objects_result_does_not_repeat_or_end_anothers_error() {
        let mut last = LastErrors::new();
        let mut note = |key, error: Option<&str>| {
            let line = std::cell::Cell::new("");
            last.record(
                &key,
                error.map(str::to_owned),
                |_| line.set("failed"),
                || line.set("recovered"),
            );
            line.get()
        };
        assert_eq!(
            [note(1, Some("a")), note(2, Some("b")), note(3, Some("b"))],
            ["failed", "failed", ""]
        );
        assert_eq!([note(4, None), note(1, Some("a")), note(2, Some("b"))], [""; 3]);
        assert_eq!([note(1, None), note(2, None), note(3, None)], ["", "", "recovered"]);
    }

    #[test]
    fn a_denial_names_verb_resource_and_remedy() {
        let detail = r#"leases "a" is forbidden: User "b" cannot update resource "leases""#;
        let error = watcher::Error::WatchStartFailed(Error::Api(status(403, detail)));
        let text = of_watch(&error);
        assert!(text.starts_with(detail) && text.contains("kube-vip manifest rbac"), "{text}");
        assert_eq!(of_request(&Error::Api(status(500, ""))), "Reason (500)");
    }

    #[test]
    fn a_denial_of_kubeadms_admin_suggests_the_super_admin() {
        let detail =
            r#"leases "a" is forbidden: User "kubernetes-admin" cannot get resource "leases""#;
        let text = of_request(&Error::Api(status(403, detail)));
        assert!(text.contains("super-admin.conf") && !text.contains("manifest rbac"), "{text}");
    }

    #[test]
    fn a_connection_error_names_its_cause() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let error = Error::Service(Box::new(std::io::Error::other(refused)));
        assert_eq!(of_request(&error), "connection refused");
    }
}
