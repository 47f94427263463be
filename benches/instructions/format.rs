//! The body formats that routes read fields from, with the routes and the request for each.

const BODY_BYTES: usize = 65_000;

/// The path of the routes.
const PATH: &str = "/api";

#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Format {
    Xml,
    Json,
    Form,
    Multipart,
}

impl Format {
    pub(crate) const ALL: [Self; 4] = [Self::Xml, Self::Json, Self::Form, Self::Multipart];

    /// Returns the TOML of `count` routes. No request matches one, so every `when` is evaluated.
    pub(crate) fn conditional_routes(self, count: usize) -> String {
        let route = |number| {
            let field = self.source(&format!("Op{number:02}"));
            format!("[[route]]\nname = 'op{number}'\npath = '{PATH}'\nwhen = ['{field}']\n")
        };
        (0..count).map(route).collect::<Vec<_>>().concat()
    }

    /// Returns the TOML of a route that takes its key and `count` references from the body.
    pub(crate) fn route_with_references(self, count: usize) -> String {
        let key = self.source("Uuid");
        let references: Vec<_> = (0..count)
            .map(|number| self.source(&format!("Ref{number}")))
            .collect();
        format!(
            "[[route]]\nname = 'pay'\npath = '{PATH}'\nkey.sources = ['{key}']\n\
             fingerprint.body = '{self}'\nreference = {references:?}\n"
        )
    }

    fn source(self, name: &str) -> String {
        match self {
            Self::Xml => format!("xml:/Envelope/Body/{name}"),
            Self::Json => format!("json:/params/{name}"),
            Self::Form | Self::Multipart => format!("form:{name}"),
        }
    }

    /// Returns a request with `key` and eight references. Most of it is short siblings of those
    /// fields, with names of the same length, which is the most work for a parser.
    pub(crate) fn request(self, key: u32) -> String {
        let sibling = self.field("Op99", "");
        let mut fields = sibling.repeat(BODY_BYTES / sibling.len());
        fields += &self.field("Uuid", &format!("8e03978e-40d5-43e8-bc93-{key:012}"));
        for number in 0..8 {
            fields += &self.field(&format!("Ref{number}"), "value");
        }

        let (content_type, body) = match self {
            Self::Xml => (
                "text/xml",
                format!("<Envelope><Body>{fields}</Body></Envelope>"),
            ),
            Self::Json => (
                "application/json",
                format!(r#"{{"params":{{{fields}"last":1}}}}"#),
            ),
            Self::Form => ("application/x-www-form-urlencoded", fields),
            Self::Multipart => ("multipart/form-data; boundary=B", fields + "--B--"),
        };
        format!(
            "POST {PATH} HTTP/1.1\r\nHost: api.example.com\r\nAuthorization: Bearer 0123456789\r\n\
             Content-Type: {content_type}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    }

    fn field(self, name: &str, value: &str) -> String {
        match self {
            Self::Xml if value.is_empty() => format!("<{name}/>"),
            Self::Xml => format!("<{name}>{value}</{name}>"),
            Self::Json => format!(r#""{name}":"{value}","#),
            Self::Form => format!("{name}={value}&"),
            Self::Multipart => {
                format!("--B\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n")
            }
        }
    }
}
