//! Health endpoints, metrics, alerts, logs and traces.

mod health_endpoints;
mod hung_disk;
mod incidents;
mod logs;
mod monitoring;
mod outage_alerts;
mod traces;
