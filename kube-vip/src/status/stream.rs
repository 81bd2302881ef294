//! Streams a large status as JSON, so that neither the agent nor the CLI holds all of it in memory.

use std::fmt;
use std::io::{self, Read, Write};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde::{Deserializer, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::model::{FrontendStatus, Status, VipStatus};
use super::request::Answer;
use super::services::ServiceStatus;

/// Marks where the long lists are spliced in. Its unescaped quotes cannot occur inside a JSON string.
const EMPTY_LISTS: &str = r#""vips":[],"services":[],"frontends":[]"#;

/// Generous, because the output may be piped to a pager.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// A list streamed in chunks.
pub(crate) type Parts<T> = BoxStream<'static, Vec<T>>;

/// A [`Status`] whose long lists are built lazily.
pub(crate) struct LongStatus {
    /// The status with empty `vips`, `services` and `frontends`.
    pub head: Status,
    pub vips: Parts<VipStatus>,
    pub services: Parts<ServiceStatus>,
    pub frontends: Parts<FrontendStatus>,
}

impl LongStatus {
    /// Streams the status as JSON, with the same bytes as serializing the complete [`Answer::Status`].
    ///
    /// The status is serialized with its three long lists empty, and their entries are spliced in at that place as they
    /// are built.
    pub(super) async fn write(self, out: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let text = serde_json::to_string(&Answer::Status(Box::new(self.head)))?;
        let (before, after) = text.split_once(EMPTY_LISTS).ok_or(io::ErrorKind::InvalidData)?;

        write_list(out, &format!(r#"{before}"vips":["#), self.vips).await?;
        write_list(out, r#"],"services":["#, self.services).await?;
        write_list(out, r#"],"frontends":["#, self.frontends).await?;
        write_with_timeout(out, format!("]{after}").as_bytes()).await
    }
}

/// Writes `opening`, and then the entries of a list as comma-separated JSON, one part at a time. The caller closes the
/// list.
async fn write_list<T: Serialize>(
    out: &mut (impl AsyncWrite + Unpin),
    opening: &str,
    mut parts: Parts<T>,
) -> io::Result<()> {
    write_with_timeout(out, opening.as_bytes()).await?;

    let mut separator = "";
    while let Some(part) = parts.next().await {
        let mut bytes = Vec::new();
        for entry in part {
            bytes.extend(separator.bytes());
            separator = ",";
            serde_json::to_writer(&mut bytes, &entry)?;
        }
        write_with_timeout(out, &bytes).await?;
    }
    Ok(())
}

async fn write_with_timeout(out: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    timeout(WRITE_TIMEOUT, out.write_all(bytes)).await?
}

/// Copies the status in an agent's answer to `out`, indented. The inner error is the agent's refusal.
pub(super) fn copy(answer: impl Read, out: impl Write) -> serde_json::Result<Result<(), String>> {
    serde_json::Deserializer::from_reader(answer).deserialize_map(Copier(out))
}

struct Copier<W>(W);

impl<'de, W: Write> Visitor<'de> for Copier<W> {
    type Value = Result<(), String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a status")
    }

    /// Reads the agent's answer, an object with one key. A `status` is copied to the writer as it is parsed. For
    /// `refused`, the reason is returned as the inner error.
    fn visit_map<A: MapAccess<'de>>(self, mut answer: A) -> Result<Self::Value, A::Error> {
        match answer.next_key::<String>()?.as_deref() {
            Some("status") => answer.next_value_seed(self).map(Ok),
            Some("refused") => answer.next_value().map(Err),
            _ => Err(A::Error::custom("unexpected response type")),
        }
    }
}

impl<'de, W: Write> DeserializeSeed<'de> for Copier<W> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, status: D) -> Result<(), D::Error> {
        let mut out = serde_json::Serializer::pretty(self.0);
        serde_transcode::transcode(status, &mut out).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::super::model::tests::example;
    use super::*;

    fn twice<T: Clone + Send + 'static>(list: &mut Vec<T>) -> Parts<T> {
        let parts = [Vec::new(), list.clone(), Vec::new(), list.clone()];
        *list = parts.concat();
        stream::iter(parts).boxed()
    }

    #[tokio::test]
    async fn a_streamed_status_equals_the_whole_status() {
        let mut whole = example();
        whole.notices.push(EMPTY_LISTS.to_owned());
        whole.host = EMPTY_LISTS.to_owned();
        assert!(!whole.vips.is_empty() && !whole.frontends.is_empty());
        let head = Status { vips: vec![], services: vec![], frontends: vec![], ..whole.clone() };
        let vips = twice(&mut whole.vips);
        let services = twice(&mut whole.services);
        let long = LongStatus { head, vips, services, frontends: twice(&mut whole.frontends) };
        let mut sent = Vec::new();
        let mut printed = Vec::new();
        long.write(&mut sent).await.unwrap();
        assert_eq!(sent, serde_json::to_vec(&Answer::Status(whole.clone().into())).unwrap());
        copy(&sent[..], &mut printed).unwrap().unwrap();
        assert_eq!(printed, serde_json::to_vec_pretty(&whole).unwrap());
        assert!(copy(&sent[..sent.len() - 1], io::sink()).is_err(), "it breaks off");
    }

    #[test]
    fn a_refusal_is_not_parsed_as_a_status() {
        let refused = serde_json::to_vec(&Answer::Refused("not yet".to_owned())).unwrap();
        let mut printed = Vec::new();
        assert_eq!(copy(&refused[..], &mut printed).unwrap(), Err("not yet".to_owned()));
        assert!(printed.is_empty());
    }
}
