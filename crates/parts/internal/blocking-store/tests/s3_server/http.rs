//! S3's requests and responses, one for each connection.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read};
use std::net::TcpStream;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Operation {
    Head,
    Get,
    List,
    Put,
    PutIfAbsent,
    Copy,
    Delete,
    CreateUpload,
    UploadPart,
    CompleteUpload,
    AbortUpload,
}

pub(super) struct Request {
    pub(super) operation: Operation,
    /// The object's key, or the prefix of a listing.
    pub(super) key: String,
    /// The headers and the parameters of the query.
    pub(super) fields: HashMap<String, String>,
    pub(super) body: Vec<u8>,
}

impl Request {
    pub(super) fn read(stream: &TcpStream) -> io::Result<Self> {
        let mut reader = BufReader::new(stream);
        let mut lines = reader.by_ref().lines().map_while(Result::ok);
        let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)?;
        let words: Vec<_> = first.split(' ').collect();
        let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
        let mut fields = HashMap::new();
        for line in lines.take_while(|line| !line.is_empty()) {
            let (name, value) = line.split_once(": ").unwrap();
            fields.insert(name.to_lowercase(), value.to_owned());
        }
        for parameter in query.split('&') {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            fields.insert(name.to_owned(), percent_decode(&value.replace('+', " ")));
        }
        let mut body = vec![
            0;
            fields
                .get("content-length")
                .map_or(0, |n| n.parse().unwrap())
        ];
        reader.read_exact(&mut body)?;
        let has = |name| fields.contains_key(name);
        let operation = match words[0] {
            "HEAD" => Operation::Head,
            "GET" if has("list-type") => Operation::List,
            "GET" => Operation::Get,
            "PUT" if has("x-amz-copy-source") => Operation::Copy,
            "PUT" if has("uploadId") => Operation::UploadPart,
            "PUT" if has("if-none-match") => Operation::PutIfAbsent,
            "PUT" => Operation::Put,
            "POST" if has("delete") => Operation::Delete,
            "POST" if has("uploads") => Operation::CreateUpload,
            "POST" => Operation::CompleteUpload,
            _ => Operation::AbortUpload,
        };
        let key = match operation {
            Operation::List => fields.get("prefix").cloned().unwrap_or_default(),
            Operation::Delete => elements(&body, "Key").remove(0),
            _ => percent_decode(path.strip_prefix("/bucket/").unwrap()),
        };
        Ok(Self {
            operation,
            key,
            fields,
            body,
        })
    }
}

pub(super) struct Response {
    pub(super) status: u16,
    headers: Vec<String>,
    pub(super) body: Vec<u8>,
}

impl Response {
    pub(super) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: body.into(),
        }
    }

    pub(super) fn empty(status: u16) -> Self {
        Self::new(status, "")
    }

    pub(super) fn ok(body: impl Into<Vec<u8>>) -> Self {
        Self::new(200, body)
    }

    pub(super) fn with(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.headers.push(format!("{name}: {value}\r\n"));
        self
    }

    pub(super) fn to_bytes(&self, request: &Request) -> Vec<u8> {
        let (status, length, headers) = (self.status, self.body.len(), self.headers.concat());
        let head = format!(
            "HTTP/1.1 {status} \r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n"
        );
        let sent = if request.operation == Operation::Head {
            0
        } else {
            length
        };
        [head.as_bytes(), &self.body[..sent]].concat()
    }
}

/// Returns the text of each XML element with this name.
pub(super) fn elements(xml: &[u8], name: &str) -> Vec<String> {
    let (xml, tag) = (String::from_utf8_lossy(xml), format!("<{name}>"));
    let text = |rest: &str| rest.split('<').next().unwrap().replace("&amp;", "&");
    xml.split(&tag).skip(1).map(text).collect()
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

fn percent_decode(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = Vec::from(pieces.next().unwrap());
    for piece in pieces {
        bytes.push(u8::from_str_radix(&piece[..2], 16).unwrap());
        bytes.extend(&piece.as_bytes()[2..]);
    }
    String::from_utf8(bytes).unwrap()
}
