//! What a node shows of itself: metrics, health, logs and spans.

mod foresight;
mod health;
mod logs;
mod metrics;
mod prometheus;
mod rights;
mod scrape;
mod traces;
