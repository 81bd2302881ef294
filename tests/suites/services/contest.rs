//! Write conflicts with another controller over a Service's status.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::Services;
use serde_json::{Value, json};

use super::annotated;

const ADDRESS: &str = "10.77.0.110";

#[test]
fn a_contested_status_is_rewritten_rarely_and_names_the_other_writer() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        cluster.run_pod("n1", "web")?;
        cluster.serve("web", "web", &annotated(&[ADDRESS]))?;
        cluster.expect_ingress("web", &[ADDRESS])?;
        let path = "/api/v1/namespaces/default/services/web/status?fieldManager=gitops";
        let (began, mut undone) = (Instant::now(), 0);
        while began.elapsed() < Duration::from_secs(20) {
            let service = cluster.service("web")?;
            // Mimic another load balancer controller, which drops the `ports` field.
            if service["status"]["loadBalancer"]["ingress"][0]["ports"] != Value::Null {
                let status = json!({ "loadBalancer": { "ingress": [{ "ip": ADDRESS }] } });
                cluster.admin.merge(path, &json!({ "status": status }))?;
                undone += 1;
            }
            sleep(Duration::from_millis(20));
        }
        println!("undone {undone} times in 20 s");
        ensure!((5..=14).contains(&undone), "{undone} times in 20 s");
        cluster.expect_event("web", "ChangedByOthers", "other field managers: gitops")?;
        // The status is restored once the other controller stops.
        cluster.expect_ingress("web", &[ADDRESS])
    })
}
