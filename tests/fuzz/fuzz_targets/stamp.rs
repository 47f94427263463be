//! Checks that a stamp adds exactly one field to a request, and that the request had no value of
//! its own there.
//!
//! The input is a line with the `stamp` setting, followed by an HTTP/1.1 request.
#![no_main]

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use libfuzzer_sys::fuzz_target;
use oncegate_core::idempotency::{
    FieldSource, Message, RequestHead, Stamp, identity::stamp::Insertion,
};
use serde_json::Value;

const URL_ENCODED: &str = "application/x-www-form-urlencoded";

fuzz_target!(|data: &[u8]| {
    let Some((field, uri, headers, body)) = parse(data) else {
        return;
    };
    let Some(target) = uri.path_and_query().map(|target| target.as_str()) else {
        return;
    };
    let head = RequestHead {
        method: &Method::POST,
        authority: "",
        target,
        headers: &headers,
    };
    let Ok(insertion) = Insertion::find(&field, &head, body) else {
        return;
    };
    let stamp = Stamp::new(&field, [0xA5; 16]);
    let (text, uuid) = (insertion.text(stamp), stamp.to_string());
    let (start, end) = body.split_at(body.len() - insertion.from_end);
    let new_body = [start, text.as_bytes(), end].concat();

    assert_eq!(
        field.extract(&Message::request(&head, &new_body)),
        Ok(Some(uuid.clone()))
    );
    assert!(
        Insertion::find(&field, &head, &new_body).is_err(),
        "a second stamp was added"
    );

    // The remaining checks use other parsers than oncegate's, as the upstream does.
    let (body, new_body) = (without_bom(body), without_bom(&new_body));
    let query = pairs(uri.query().unwrap_or_default().as_bytes());
    let name = field.name();
    let top_level_name = name.trim_start_matches('/');
    let is_plain_form = headers
        .get_all("content-type")
        .iter()
        .eq([URL_ENCODED].iter())
        && !headers.contains_key("content-encoding");
    let form = if is_plain_form {
        pairs(body)
    } else {
        Vec::new()
    };
    // `json:/` names the empty member. oncegate does not treat `=1` as a parameter with that name,
    // nor do Rack and PHP.
    let is_hidden = query
        .iter()
        .chain(&form)
        .any(|(other, _)| other == top_level_name && !other.is_empty());
    assert!(!is_hidden, "the client's value hides the stamp");

    let added = vec![(name.to_owned(), uuid.clone())];
    match (&field, insertion.from_end) {
        (FieldSource::Form(_), 0) => assert_eq!(pairs(new_body), [pairs(body), added].concat()),
        (FieldSource::Form(_), rest) => {
            let delimiter = text.split("\r\n").nth(1).expect("a delimiter line");
            let closing = format!("\r\n{delimiter}--");
            assert!(
                body[body.len() - rest..].starts_with(closing.as_bytes()),
                "the stamp splits a part"
            );
        }
        (FieldSource::Json(_), _) => check_json(name, &uuid, body, new_body),
        _ => panic!("{field} is not in the body"),
    }
});

fn check_json(pointer: &str, uuid: &str, body: &[u8], new_body: &[u8]) {
    // `Value` refuses some valid JSON, such as very large numbers.
    let Ok(before) = serde_json::from_slice::<Value>(body) else {
        return;
    };
    assert_eq!(
        before.pointer(pointer),
        None,
        "the stamp replaces the client's value"
    );
    let mut after: Value = serde_json::from_slice(new_body).expect("the body is still JSON");
    let (parent, name) = pointer
        .rsplit_once('/')
        .expect("the pointer names a member");
    let parent = after
        .pointer_mut(parent)
        .and_then(Value::as_object_mut)
        .expect("the parent is an object");
    assert_eq!(
        parent.remove(&name.replace("~1", "/").replace("~0", "~")),
        Some(uuid.into())
    );
    assert_eq!(after, before);
}

fn parse(data: &[u8]) -> Option<(FieldSource, Uri, HeaderMap, &[u8])> {
    let (setting, message) = data.split_at(data.iter().position(|&byte| byte == b'\n')?);
    let field = str::from_utf8(setting)
        .ok()
        .filter(|setting| setting.is_ascii())?
        .parse()
        .ok()?;
    let mut buffer = [httparse::EMPTY_HEADER; 16];
    let mut request = httparse::Request::new(&mut buffer);
    let httparse::Status::Complete(head) = request.parse(message).ok()? else {
        return None;
    };
    let uri = request
        .path
        .filter(|target| target.starts_with('/'))?
        .parse()
        .ok()?;
    let headers = request.headers.iter().map(|header| {
        Some((
            HeaderName::try_from(header.name).ok()?,
            HeaderValue::from_bytes(header.value).ok()?,
        ))
    });
    Some((
        field,
        uri,
        headers.collect::<Option<_>>()?,
        &message[head..],
    ))
}

fn pairs(text: &[u8]) -> Vec<(String, String)> {
    form_urlencoded::parse(text).into_owned().collect()
}

fn without_bom(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(body)
}
