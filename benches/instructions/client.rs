//! A minimal blocking HTTP/1.1 client on one connection.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

use crate::{Result, idle::IdleWaiter};

pub(crate) struct Client {
    stream: BufReader<TcpStream>,
    idle_waiter: Option<IdleWaiter>,
}

impl Client {
    pub(crate) fn connect(address: &str, idle_waiter: Option<IdleWaiter>) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        // Only guards against a hang. Requests take milliseconds, even under Valgrind.
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(Self {
            stream: BufReader::new(stream),
            idle_waiter,
        })
    }

    pub(crate) fn send(&mut self, request: &str) -> Result<()> {
        if let Some(idle_waiter) = self.idle_waiter {
            idle_waiter.wait();
        }
        Ok(self.stream.get_mut().write_all(request.as_bytes())?)
    }

    /// Sends `request` and checks the response's status and, if given, its `Idempotency-Status`.
    pub(crate) fn expect(
        &mut self,
        request: &str,
        status: u16,
        idempotency_status: Option<&str>,
    ) -> Result<()> {
        self.send(request)?;
        self.expect_response(status, idempotency_status)
    }

    pub(crate) fn expect_response(
        &mut self,
        status: u16,
        idempotency_status: Option<&str>,
    ) -> Result<()> {
        let (head, body) = self.read()?;
        let actual = header_value(&head, "idempotency-status");
        let is_expected = head.starts_with(&format!("HTTP/1.1 {status} "))
            && (idempotency_status.is_none() || actual == idempotency_status);
        is_expected.then_some(()).ok_or_else(|| {
            format!(
                "expected {status} {}, got {head}{}",
                idempotency_status.unwrap_or_default(),
                String::from_utf8_lossy(&body)
            )
            .into()
        })
    }

    /// Returns whether a GET of `path` returns 200.
    pub(crate) fn is_ok(&mut self, path: &str) -> Result<bool> {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: proxy\r\n\r\n"))?;
        Ok(self.read()?.0.starts_with("HTTP/1.1 200 "))
    }

    fn read(&mut self) -> Result<(String, Vec<u8>)> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.stream.read_line(&mut head)? == 0 {
                return Err(format!("the proxy closed the connection after {head:?}").into());
            }
        }
        let length = header_value(&head, "content-length")
            .ok_or("the response has no Content-Length")?
            .parse()?;
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body)?;
        Ok((head, body))
    }
}

pub(crate) fn header_value<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines()
        .filter_map(|line| line.split_once(": "))
        .find_map(|(header, value)| header.eq_ignore_ascii_case(name).then_some(value))
}
