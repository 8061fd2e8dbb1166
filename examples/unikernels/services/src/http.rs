//! HTTP/1.1 GET and HEAD requests for static files.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write;

use crate::text::append;

/// A completely received request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The file's name: the path without its first `/`, with `index.html` where it names a folder.
    pub name: String,
    /// Whether the method is HEAD.
    pub is_head: bool,
    /// Whether the connection is kept alive.
    pub stays: bool,
    /// The entity tag from `If-None-Match`.
    pub known: Option<String>,
    /// Whether the client uses HTTP/1.0, which needs an explicit keep-alive header.
    pub is_old: bool,
    /// The path as received, without the query string.
    path: String,
}

/// The response status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Success: the response contains the file.
    Ok,
    /// The client's cached copy is current.
    NotModified,
    /// Redirects a directory path to the form with a trailing `/`, which relative links need.
    Moved,
    /// No such file.
    NotFound,
    /// The request is malformed.
    BadRequest,
    /// The method is neither GET nor HEAD.
    MethodNotAllowed,
    /// The server could not read the file.
    Failed,
    /// The server is temporarily out of memory.
    Busy,
}

impl Request {
    /// Parses the request at the start of `input`, and returns it with its length. Returns `None`
    /// if it is incomplete.
    ///
    /// # Errors
    ///
    /// The status with which to reject the request.
    pub fn parse(input: &[u8]) -> Result<Option<(Self, usize)>, Status> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let length = match request.parse(input).map_err(|_| Status::BadRequest)? {
            httparse::Status::Complete(length) => length,
            httparse::Status::Partial if input.len() >= HEAD_MAX => return Err(Status::BadRequest),
            httparse::Status::Partial => return Ok(None),
        };
        let is_head = match request.method {
            Some("GET") => false,
            Some("HEAD") => true,
            _ => return Err(Status::MethodNotAllowed),
        };
        let all = |name: &'static str| {
            let headers = request.headers.iter();
            let found = headers.filter(move |header| header.name.eq_ignore_ascii_case(name));
            found.filter_map(|header| str::from_utf8(header.value).ok())
        };
        let header = |name| all(name).next();
        // Reject requests with a body. GET and HEAD need none, and the body would be mistaken for
        // the next request.
        if header("content-length").is_some_and(|length| length != "0")
            || header("transfer-encoding").is_some()
        {
            return Err(Status::BadRequest);
        }
        let is_old = request.version == Some(0);
        // RFC 9112, 3.2: an HTTP/1.1 request has exactly one Host header.
        let hosts = all("host").count();
        if hosts > 1 || hosts == 0 && !is_old {
            return Err(Status::BadRequest);
        }
        let says = |option: &str| {
            let options = all("connection").flat_map(|value| value.split(','));
            options
                .into_iter()
                .any(|word| word.trim().eq_ignore_ascii_case(option))
        };
        let path = path(request.path.unwrap_or("/")).ok_or(Status::BadRequest)?;
        let request = Self {
            name: path_to_file_name(path).ok_or(Status::BadRequest)?,
            is_head,
            stays: !says("close") && (!is_old || says("keep-alive")),
            known: header("if-none-match").map(Into::into),
            is_old,
            path: path.into(),
        };
        Ok(Some((request, length)))
    }

    /// The name of the index page, if the path is a directory.
    #[must_use]
    pub fn page_below(&self) -> String {
        let mut name = self.name.clone();
        name.push_str("/index.html");
        name
    }

    /// Appends the response header for a body of `length` bytes. HEAD and 304 responses omit the
    /// body.
    pub fn answer(&self, output: &mut Vec<u8>, status: Status, length: usize, tag: &str) {
        write_status_and_length(output, status, length);
        if status == Status::Moved {
            let path = &self.path;
            append(output, format_args!("Location: {path}/\r\n"));
        }
        if !tag.is_empty() {
            let kind = media_type(&self.name);
            append(
                output,
                format_args!("Content-Type: {kind}\r\nETag: {tag}\r\n"),
            );
        }
        match (self.stays, self.is_old) {
            (true, true) => output.extend(b"Connection: keep-alive\r\n"),
            (false, _) => output.extend(b"Connection: close\r\n"),
            (true, false) => {}
        }
        output.extend(b"\r\n");
    }
}

/// Appends a complete error response, after which the connection must be closed.
pub fn refuse(output: &mut Vec<u8>, status: Status) {
    write_status_and_length(output, status, 0);
    output.extend(b"Connection: close\r\n\r\n");
}

fn write_status_and_length(output: &mut Vec<u8>, status: Status, length: usize) {
    let line = match status {
        Status::Ok => "200 OK",
        Status::NotModified => "304 Not Modified",
        Status::Moved => "301 Moved Permanently",
        Status::NotFound => "404 Not Found",
        Status::BadRequest => "400 Bad Request",
        Status::MethodNotAllowed => "405 Method Not Allowed\r\nAllow: GET, HEAD",
        Status::Failed => "500 Internal Server Error",
        Status::Busy => "503 Service Unavailable\r\nRetry-After: 1",
    };
    append(output, format_args!("HTTP/1.1 {line}\r\n"));
    if status != Status::NotModified {
        append(output, format_args!("Content-Length: {length}\r\n"));
    }
}

/// The entity tag for a content digest.
#[must_use]
pub fn tag(digest: &[u8; 32]) -> String {
    let mut tag = String::from("\"");
    for byte in &digest[..12] {
        let _ = write!(tag, "{byte:02x}");
    }
    tag.push('"');
    tag
}

/// Extracts the path from a request target, which may be in absolute form (RFC 9112, 3.2.2).
fn path(target: &str) -> Option<&str> {
    let target = target.split(['?', '#']).next()?;
    match target.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('/') => {
            Some(rest.find('/').map_or("/", |at| &rest[at..]))
        }
        _ => Some(target),
    }
}

fn path_to_file_name(path: &str) -> Option<String> {
    let path = path.strip_prefix('/')?;
    let mut bytes = Vec::with_capacity(path.len());
    let mut rest = path.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => {
                let mut digit = || char::from(rest.next()?).to_digit(16);
                u8::try_from(digit()? * 16 + digit()?).ok()?
            }
            byte => byte,
        });
    }
    let mut name = String::from_utf8(bytes).ok()?;
    if name.is_empty() || name.ends_with('/') {
        name.push_str("index.html");
    }
    Some(name)
}

/// The media type for a file name.
fn media_type(name: &str) -> &'static str {
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let known = KINDS.iter().find(|(extensions, _)| {
        let mut extensions = extensions.split(' ');
        extensions.any(|known| known.eq_ignore_ascii_case(extension))
    });
    known.map_or("application/octet-stream", |(_, kind)| kind)
}

/// Extensions, and the types that IANA has for them.
const KINDS: [(&str, &str); 33] = [
    ("html htm", "text/html; charset=utf-8"),
    ("css", "text/css"),
    ("js mjs", "text/javascript"),
    ("txt md", "text/plain; charset=utf-8"),
    ("json map", "application/json"),
    ("svg", "image/svg+xml"),
    ("png", "image/png"),
    ("jpg jpeg", "image/jpeg"),
    ("gif", "image/gif"),
    ("webp", "image/webp"),
    ("avif", "image/avif"),
    ("ico", "image/vnd.microsoft.icon"),
    ("wasm", "application/wasm"),
    ("pdf", "application/pdf"),
    ("xml", "text/xml"),
    ("xhtml", "application/xhtml+xml"),
    ("csv", "text/csv"),
    ("woff", "font/woff"),
    ("woff2", "font/woff2"),
    ("ttf", "font/ttf"),
    ("otf", "font/otf"),
    ("mp4 m4v", "video/mp4"),
    ("webm", "video/webm"),
    ("mp3", "audio/mpeg"),
    ("m4a", "audio/mp4"),
    ("ogg oga", "audio/ogg"),
    ("wav", "audio/wav"),
    ("zip", "application/zip"),
    ("gz", "application/gzip"),
    ("atom", "application/atom+xml"),
    ("rss", "application/rss+xml"),
    ("webmanifest", "application/manifest+json"),
    ("vtt", "text/vtt"),
];

const HEADERS_MAX: usize = 64;
const HEAD_MAX: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<(Request, usize)>, Status> {
        Request::parse(text.as_bytes())
    }

    #[test]
    fn request_paths_map_to_file_names() {
        for (path, name) in [
            ("/", "index.html"),
            ("/a/b.css?v=3", "a/b.css"),
            ("/news/", "news/index.html"),
            ("/a%20b", "a b"),
            ("http://x/a.css", "a.css"),
            ("http://x", "index.html"),
            ("/go?to=http://y/z", "go"),
        ] {
            let text = alloc::format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\nrest");
            let (request, length) = parse(&text).unwrap().unwrap();
            assert_eq!((&*request.name, length), (name, text.len() - 4));
            assert!(request.stays && !request.is_head);
            assert_eq!(parse(&text[..length - 1]), Ok(None));
        }
        let old = parse("HEAD / HTTP/1.0\r\nIf-None-Match: \"x\"\r\n\r\n")
            .unwrap()
            .unwrap()
            .0;
        assert!(old.is_head && !old.stays);
        assert_eq!(old.known.as_deref(), Some("\"x\""));
    }

    #[test]
    fn invalid_requests_are_rejected() {
        for (text, status) in [
            ("POST / HTTP/1.1\r\n\r\n", Status::MethodNotAllowed),
            ("GET /%zz HTTP/1.0\r\n\r\n", Status::BadRequest),
            (
                "GET / HTTP/1.0\r\nContent-Length: 3\r\n\r\nabc",
                Status::BadRequest,
            ),
            ("GET / HTTP/1.1\r\n\r\n", Status::BadRequest),
            (
                "GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
                Status::BadRequest,
            ),
            ("\x01\x02", Status::BadRequest),
        ] {
            assert_eq!(parse(text), Err(status), "{text}");
        }
    }

    /// The response to a request for a 7-byte file, without its status line.
    fn answer(request: &str, status: Status) -> String {
        let (request, _) = parse(request).unwrap().unwrap();
        let mut output = Vec::new();
        request.answer(&mut output, status, 7, "\"tag\"");
        let text = String::from_utf8(output).unwrap();
        text.split_once("\r\n").unwrap().1.into()
    }

    #[test]
    fn response_has_length_and_type() {
        assert_eq!(tag(&[0xab; 32]), "\"abababababababababababab\"");
        let text = answer("GET /a.css HTTP/1.1\r\nHost: x\r\n\r\n", Status::Ok);
        let expected = "Content-Length: 7\r\nContent-Type: text/css\r\nETag: \"tag\"\r\n\r\n";
        assert_eq!(text, expected);
        for (name, expected) in [
            ("START.HTM", "text/html; charset=utf-8"),
            ("a.wasm", "application/wasm"),
            ("a.b.PDF", "application/pdf"),
            ("gif", "application/octet-stream"),
        ] {
            assert_eq!(media_type(name), expected);
        }
    }

    /// `ab -k` waits for EOF unless the response says that the connection is kept alive.
    #[test]
    fn response_reports_keep_alive() {
        for (version, header, says) in [
            ("1.0", "Connection: Keep-Alive\r\n", Some("keep-alive")),
            ("1.0", "", Some("close")),
            ("1.1", "Host: x\r\n", None),
            ("1.1", "Host: x\r\nConnection: TE, Close\r\n", Some("close")),
            ("1.1", "Host: x\r\nConnection: upgrade\r\n", None),
        ] {
            let request = alloc::format!("GET / HTTP/{version}\r\n{header}\r\n");
            let text = answer(&request, Status::Ok);
            let said = text
                .split_once("Connection: ")
                .map(|(_, rest)| rest.trim_end());
            assert_eq!(said, says, "{request}");
        }
    }

    #[test]
    fn directory_redirects_to_trailing_slash() {
        let request = "GET /my%20docs?a=b HTTP/1.1\r\nHost: x\r\n\r\n";
        let text = answer(request, Status::Moved);
        assert!(text.contains("\r\nLocation: /my%20docs/\r\n"), "{text}");
        let (request, _) = parse(request).unwrap().unwrap();
        assert_eq!(request.page_below(), "my docs/index.html");
    }
}
