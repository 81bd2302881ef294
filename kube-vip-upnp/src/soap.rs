//! Calls an action of a service (UPnP Device Architecture 2.0, §3.2).

use std::collections::BTreeMap;
use std::net::IpAddr;

use hyper::StatusCode;

use crate::description::Service;
use crate::{Error, http, xml};

pub(crate) type Outputs = BTreeMap<String, String>;

/// Invokes a SOAP action on a gateway's service, connecting from `source`, and returns its output arguments.
pub(crate) async fn call(
    source: IpAddr,
    Service { kind, control }: &Service,
    action: &str,
    arguments: &[(&str, String)],
) -> Result<Outputs, Error> {
    let arguments: String = arguments
        .iter()
        .map(|(name, value)| format!("<{name}>{}</{name}>", xml::escape(value)))
        .collect();
    let body = format!(
        "<?xml version=\"1.0\"?>\r\n\
         <s:Envelope xmlns:s=\"http://schemas.xmlsoap.org/soap/envelope/\" \
         s:encodingStyle=\"http://schemas.xmlsoap.org/soap/encoding/\">\
         <s:Body><u:{action} xmlns:u=\"{kind}\">{arguments}</u:{action}></s:Body></s:Envelope>"
    );

    let soap_action = format!("{kind}#{action}");
    let (status, reply) = http::send(source, control, Some((&soap_action, &body))).await?;
    outputs(status, &reply, action)
}

/// Extracts the output arguments of `action` from a reply, or the gateway's error.
pub(crate) fn outputs(status: StatusCode, reply: &str, action: &str) -> Result<Outputs, Error> {
    let reply = xml::declare_prefixes(reply);
    let document = xml::parse(&reply);

    // A fault comes with an HTTP error status, so its more specific code is looked for first.
    if let Ok(document) = &document
        && let Some(code) = xml::text(document.root(), "errorCode")
        && let Ok(code) = code.parse()
    {
        return Err(Error::Fault(code));
    }
    if !status.is_success() {
        return Err(Error::invalid(format!("HTTP status {status}")));
    }

    let document = document?;
    let name = format!("{action}Response");
    let Some(response) = document.descendants().find(|node| node.has_tag_name(&*name)) else {
        return Err(Error::invalid(format!("no {name}")));
    };

    let mut outputs = Outputs::new();
    for child in response.children() {
        if let Some(text) = child.text() {
            outputs.insert(child.tag_name().name().to_owned(), text.trim().to_owned());
        }
    }
    Ok(outputs)
}
