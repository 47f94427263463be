//! gunicorn's ASGI worker, which cancels a background task if its client closes the connection.

use std::time::Instant;

use serde_json::{Value, json};

use crate::{
    server::Server,
    support::{
        client::Req,
        http1::{Address, DEADLINE},
        port::ReservedPort,
        proxy::{Proxy, ProxyBuilder},
    },
    tools,
};

/// Runs `fastapi/tasks.py`, which starts a task named after the path of each request.
struct Api {
    server: Server,
    port: ReservedPort,
}

impl Api {
    fn start(flags: &[&str]) -> Self {
        let port = ReservedPort::new();
        let mut gunicorn = tools::python();
        gunicorn
            .args(["-m", "gunicorn", "tasks:app", "--chdir=fastapi"])
            .args(["--worker-class=asgi", "--log-level=warning"])
            .args(["--bind", &port.address.to_string()])
            .args(flags);

        let server = Server::start(&mut gunicorn, port.address);
        let api = Self { server, port };
        // gunicorn listens before its worker has loaded the application.
        api.state();
        api
    }

    fn builder(&self) -> ProxyBuilder {
        ProxyBuilder::new(&format!("http://{}", self.port.address))
    }

    fn state(&self) -> Value {
        let address = Address::Tcp(self.port.address);
        Req::get("/state").send(&address).json()
    }

    /// Asserts that exactly these tasks run to their end. `expected` is in alphabetical order.
    #[track_caller]
    fn assert_tasks_finish(&self, proxy: &Proxy, expected: &[&str]) {
        let names = |list: &Value| serde_json::from_value::<Vec<String>>(list.clone()).unwrap();
        proxy.wait_until("all tasks have ended", || {
            let state = self.state();
            names(&state["finished"]).len() + names(&state["cancelled"]).len() >= expected.len()
        });

        let state = self.state();
        assert_eq!(state["cancelled"], json!([]));
        for list in ["started", "finished"] {
            let mut tasks = names(&state[list]);
            tasks.sort();
            assert_eq!(tasks, expected, "{list}");
        }
    }
}

#[test]
fn task_finishes_after_every_kind_of_request() {
    let api = Api::start(&[]);
    let proxy = api
        .builder()
        .set("upstream", "health_uri = '/health'")
        .route("name = 'shadow'\npath = '/shadow'\nmode = 'shadow'")
        .route(
            "name = 'pay'\npath = '/pay'\nscope = ['forward-auth']\n\
             forward_auth = { request = 'GET /me', identity = 'json:/id' }",
        )
        .start();

    proxy.send(&Req::pay("k")).assert_executed(200);
    let shadowed = Req::post("/shadow").auth("a").key("s");
    proxy.send(&shadowed).assert_unmarked(200);
    proxy.send(&Req::get("/page")).assert_unmarked(200);

    api.assert_tasks_finish(&proxy, &["health", "me", "page", "pay", "shadow"]);
}

/// The first request has no `Connection: close`. Without keep-alive, its response has.
#[test]
fn task_of_the_first_request_finishes() {
    for flags in [&[][..], &["--keep-alive=0"]] {
        let api = Api::start(flags);
        let proxy = api.builder().start();

        proxy.send(&Req::pay("k")).assert_executed(200);
        proxy.send(&Req::pay("k")).assert_replayed(200);

        api.assert_tasks_finish(&proxy, &["pay"]);
    }
}

#[test]
fn body_that_is_read_after_the_response_arrives_whole() {
    const SIZE: usize = 8 << 20;
    let api = Api::start(&[]);
    let proxy = api.builder().start();
    proxy.send(&Req::get("/page")).assert_unmarked(200);

    let upload = Req::post("/upload").auth("a").key("k");
    proxy
        .send(&upload.body(vec![b'x'; SIZE]))
        .assert_executed(202);

    api.assert_tasks_finish(&proxy, &["page", "upload"]);
    assert_eq!(api.state()["uploads"], json!([SIZE]));
}

/// With these flags, a single idle connection would delay the shutdown by a minute.
#[test]
fn shutdown_of_gunicorn_is_not_stalled() {
    let api = Api::start(&["--keep-alive=75", "--graceful-timeout=60"]);
    let builder = api.builder().set("upstream", "health_uri = '/health'");
    let proxy = builder.start();
    api.assert_tasks_finish(&proxy, &["health"]);

    proxy.send(&Req::pay("k")).assert_executed(200);
    let with_trailers = Req::get("/page").header("TE", "trailers");
    proxy.send(&with_trailers).assert_unmarked(200);
    api.assert_tasks_finish(&proxy, &["health", "page", "pay"]);

    let stopping = Instant::now();
    drop(api.server);
    assert!(stopping.elapsed() < DEADLINE);
}
