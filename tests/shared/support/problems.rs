//! Causes every type of problem on a real oncegate.

use std::collections::BTreeSet;

use crate::{
    cancel::{cancel, payment, with_verified_callers},
    client::{Req, Response},
    proxy::{Proxy, wait_listener_closed},
    repo::table_column,
    upstream::{Script, Upstream, refused_port},
};

/// The responses of each cause of a problem to several values of `Accept`.
pub struct Problems<'a> {
    accepts: &'a [Option<&'a str>],
    pub all: Vec<Problem>,
}

pub struct Problem {
    /// The response to a request that accepts `application/problem+json`.
    pub document: Response,
    /// One response for each value of `Accept`, in their order.
    pub responses: Vec<Response>,
}

impl<'a> Problems<'a> {
    /// `None` stands for a request without `Accept`.
    pub fn collect(accepts: &'a [Option<&'a str>]) -> Self {
        let mut problems = Self {
            accepts,
            all: Vec::new(),
        };
        problems.add_those_of_requests();
        problems.add_those_of_records();
        problems.add_those_of_a_slow_api();
        problems.add_those_of_an_outage();

        let types = problems
            .all
            .iter()
            .map(|problem| problem.document.problem_type());
        let documented = table_column("docs/reference/http.md", "Problem types", 1);
        assert_eq!(BTreeSet::from_iter(types), documented);
        problems
    }

    fn add(&mut self, request: &Req, mut send: impl FnMut(&Req) -> Response) {
        let mut send_accepting = |accept| match accept {
            Some(accept) => send(&request.clone().header("Accept", accept)),
            None => send(request),
        };

        self.all.push(Problem {
            document: send_accepting(Some("application/problem+json")),
            responses: self.accepts.iter().copied().map(send_accepting).collect(),
        });
    }

    fn add_those_of_requests(&mut self) {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .set("server", "body_timeout = '1s'")
            .defaults("key = { required = true }")
            .defaults("max_request_body = '1KiB'")
            .start();
        proxy.send(&Req::get("/"));
        let own_name = upstream.last_request().headers("cdn-loop").join(", ");

        for request in [
            Req::post("/pay"),
            Req::pay("\""),
            Req::post("/pay").key("k1"),
            Req::pay("k1").header("Authorization", "again"),
            Req::pay("k1").body("x".repeat(2000)),
            cancel(Req::pay("k1")),
            Req::new("TRACE", "/"),
            Req::get("/").header("Transfer-Encoding", "gzip, chunked"),
            Req::get("/").header("CDN-Loop", &own_name),
        ] {
            self.add(&request, |request| proxy.send(request));
        }

        let without_body = |request: &Req| proxy.send_raw(request.head_bytes()).response();
        self.add(&Req::pay("k1"), without_body);

        assert_eq!(upstream.requests().len(), 1);
    }

    fn add_those_of_records(&mut self) {
        let upstream = Upstream::start(Script::on_request(|exchange| {
            exchange.execute();
            match exchange.request.operation().as_str() {
                "lost" => exchange.close(),
                _ => exchange.respond(201, &[], &[b'a'; 2048]),
            }
        }));
        let proxy = with_verified_callers(Proxy::builder(&upstream))
            .defaults("max_response_body = '1KiB'")
            .start();
        proxy.send(&payment("lost"));
        proxy.send(&payment("large"));

        for request in [
            payment("lost"),
            payment("large"),
            payment("large").body("other"),
            payment("large").header("X-Tenant", "other"),
            cancel(payment("new")),
        ] {
            self.add(&request, |request| proxy.send(request));
        }

        assert_eq!(upstream.executions_total(), 2);
    }

    fn add_those_of_a_slow_api(&mut self) {
        let (upstream, latch) = Upstream::with_latch();
        let proxy = Proxy::builder(&upstream)
            .set("upstream", "response_timeout = '1s'")
            .defaults("max_executions = 1")
            .start();
        let _running = Req::pay("k1").begin(proxy.address());
        latch.wait_for_waiters(1);

        for request in [Req::pay("k1"), Req::pay("k2"), Req::get("/")] {
            self.add(&request, |request| proxy.send(request));
        }

        let mut idle = Vec::from_iter((0..=self.accepts.len()).map(|_| proxy.connect()));
        for client in &mut idle {
            client.expect_usable(&Req::new("TRACE", "/"));
        }
        proxy.sigterm();
        wait_listener_closed(&proxy);
        self.add(&Req::pay("k3"), |request| {
            let mut client = idle.pop().unwrap();
            client.send(&request.bytes());
            client.response()
        });
    }

    fn add_those_of_an_outage(&mut self) {
        let upstream = Upstream::payments();
        let lookup = "name = 'user'\npath = '/user'\nscope = ['forward-auth']\n\
                      forward_auth = { request = 'GET /me', identity = 'json:/id' }";
        let proxy = Proxy::builder(&upstream)
            .store(&format!("redis://127.0.0.1:{}", refused_port()))
            .route(lookup)
            .skip_ready_wait()
            .start();
        upstream.stop();

        for request in [
            Req::get("/"),
            Req::pay("k1"),
            Req::post("/user").auth("a").key("k1"),
        ] {
            self.add(&request, |request| proxy.send(request));
        }
    }
}
