//! Parses the value of a Service annotation.

use kube_vip_config::text::quote;
use kube_vip_types::services::Service;

use crate::config::ServiceCondition;

/// Parses a Service's annotation `key` with `read`. Returns `Ok(None)` if it is absent or blank. If `read` rejects it,
/// the error says that `expected` was expected.
pub fn parse<'a, T>(
    service: &'a Service,
    key: &str,
    expected: &str,
    read: impl FnOnce(&'a str) -> Option<T>,
) -> Result<Option<T>, ServiceCondition> {
    let text = service.annotations.get(key).unwrap_or_default().trim();
    if text.is_empty() {
        return Ok(None);
    }

    let value = read(text).ok_or_else(|| invalid(key, text, expected))?;
    Ok(Some(value))
}

pub fn invalid(key: &str, text: &str, expected: &str) -> ServiceCondition {
    ServiceCondition::new(
        "InvalidAnnotation",
        format!("invalid kube-vip.io/{key} {}: expected {expected}", quote(text)),
    )
}
