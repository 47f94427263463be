//! Tests of `http_client` against scripted TCP servers.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
};

use super::*;

const LIMITS: Limits = Limits { timeout: Duration::from_secs(60), max_body_bytes: 1024 };

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    (listener, url)
}

async fn read_head(stream: &mut TcpStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
}

/// Accepts a connection, reads a request and writes `response`.
async fn respond(listener: &TcpListener, response: &str) -> TcpStream {
    let (mut stream, _) = listener.accept().await.unwrap();
    read_head(&mut stream).await;
    stream.write_all(response.as_bytes()).await.unwrap();
    stream
}

/// Returns the length of the response body, or the error message.
async fn post(client: &HttpClient, url: &str) -> Result<usize, String> {
    let result = client.send(Request::post(url).body(Bytes::new()).unwrap()).await;
    result.map(|response| response.body().len()).map_err(|error| error.to_string())
}

#[tokio::test]
async fn post_is_not_resent_when_a_reused_connection_closes() {
    let (client, (listener, url)) = (HttpClient::new(None, LIMITS), listen().await);
    let (first, mut stream) = tokio::join!(post(&client, &url), respond(&listener, "HTTP/1.1 204 No Content\r\n\r\n"));
    assert_eq!(first, Ok(0));
    let (second, ()) = tokio::join!(post(&client, &url), async move { read_head(&mut stream).await });
    assert_eq!(second.unwrap_err(), "connection closed before message completed");
    assert!(listener.into_std().unwrap().accept().is_err(), "the client opened another connection");
}

#[tokio::test]
async fn invalid_response_error_names_the_cause() {
    let with_body = |length| format!("HTTP/1.1 404 Not Found\r\n\r\n{}", "x".repeat(length));
    for (response, expected) in [
        (with_body(1024).as_str(), Ok(1024)),
        (with_body(1025).as_str(), Err("the response (404 Not Found) is larger than 1 KiB")),
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx", Err("end of file before message length reached")),
        ("SSH-2.0-hello\r\n", Err("invalid HTTP version parsed")),
    ] {
        let (client, (listener, url)) = (HttpClient::new(None, LIMITS), listen().await);
        let (result, ()) = tokio::join!(post(&client, &url), async { drop(respond(&listener, response).await) });
        assert_eq!(result, expected.map_err(str::to_owned));
    }
}

#[tokio::test]
async fn connect_error_names_the_cause() {
    // Bound but not listening: connections are refused, and no other test can take the port.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}/", socket.local_addr().unwrap());
    let error = post(&HttpClient::new(None, LIMITS), &url).await.unwrap_err();
    assert!(error.starts_with("cannot connect: Connection refused"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn timeout_covers_the_tls_handshake() {
    let (client, (_listener, url)) = (HttpClient::new(None, LIMITS), listen().await);
    assert_eq!(post(&client, &url.replace("http", "https")).await.unwrap_err(), "cannot connect: connection timed out");
}

#[tokio::test]
async fn timeout_covers_the_body_and_closes_the_connection() {
    let (client, (listener, url)) = (HttpClient::new(None, LIMITS), listen().await);
    let (result, ()) = tokio::join!(post(&client, &url), async {
        let mut stream = respond(&listener, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx").await;
        tokio::time::pause();
        assert!(stream.read_u8().await.is_err());
    });
    assert_eq!(result.unwrap_err(), "no complete response within 60 s");
}
