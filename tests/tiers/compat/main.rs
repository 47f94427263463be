//! Tests with real SDKs, a real application server and a real browser. Run them with
//! `tests/run compat`.

use test_support as support;

mod apollo;
mod application_servers;
mod checkout;
mod clients;
mod console;
mod console_instances;
mod console_safety;
mod console_verdicts;
mod cors;
mod cors_retries;
mod credentials;
mod error_formats;
mod express;
mod fastapi;
mod give_up;
mod gunicorn_asgi;
mod local_proxy;
mod matrix;
mod mcp;
mod orders;
mod outages;
mod postman;
mod real_ip;
mod refusals;
mod reloads;
mod reverse_proxies;
mod scenarios;
mod server;
mod shop;
mod simplejwt;
mod tools;
mod unread_body;
mod uploads;
mod vendor;
mod without_keys;
