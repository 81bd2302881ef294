//! Headless Chromium on a lab host, driven through `chromedriver`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::{Host, Process, eventually};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Browser {
    host: Host,
    url: String,
    _driver: Process,
}

impl Browser {
    pub(super) fn open(host: &Host, page: &str) -> Result<Self> {
        let mut command = host.command("chromedriver");
        command.arg("--port=9515").env("HOME", host.directory());
        let mut browser = Self {
            host: host.clone(),
            url: "http://127.0.0.1:9515/session".to_owned(),
            _driver: host.spawn("chromedriver", command)?,
        };
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "goog:loggingPrefs": { "browser": "ALL" },
            "goog:chromeOptions": { "args": ["--headless", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--disable-dev-shm-usage"] },
        } } });
        let session = eventually(TIMEOUT, "a browser", || browser.post("", &capabilities))?;
        browser.url =
            format!("{}/{}", browser.url, session["sessionId"].as_str().context("no session")?);
        browser.post("/url", &json!({ "url": page }))?;
        Ok(browser)
    }

    fn request(&self, path: &str, options: &[&str]) -> Result<Value> {
        let text = self.host.run(
            &[&["curl", "-sS", "-m120", "--noproxy", "*", &format!("{}{path}", self.url)], options]
                .concat(),
        )?;
        let value = serde_json::from_str::<Value>(&text)?["value"].take();
        ensure!(value["error"].is_null(), "{path}: {}", value["message"]);
        Ok(value)
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.request(path, &["--json", &body.to_string()])
    }

    pub(super) fn evaluate(&self, expression: &str) -> Result<Value> {
        self.post("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    pub(super) fn expect_text(&self, id: &str, wanted: &str) -> Result<()> {
        eventually(TIMEOUT, wanted, || {
            let text = self.evaluate(&format!("document.getElementById('{id}').textContent"))?;
            ensure!(text.as_str().is_some_and(|it| it.contains(wanted)), "#{id} is {text}");
            Ok(())
        })
    }

    pub(super) fn console(&self) -> Result<Value> {
        self.post("/se/log", &json!({ "type": "browser" }))
    }

    /// Resizes the viewport, and saves it under `target/tmp`.
    pub(super) fn screenshot(&self, name: &str, width: u32, height: u32) -> Result<()> {
        let metrics =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.post(
            "/goog/cdp/execute",
            &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": metrics }),
        )?;
        let image = BASE64_STANDARD
            .decode(self.request("/screenshot", &[])?.as_str().context("no image")?)?;
        Ok(std::fs::write(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name), image)?)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.request("", &["-XDELETE"]);
    }
}
