//! The objects and multipart uploads of a bucket.

use std::collections::{BTreeMap, BTreeSet};

use super::http::{Operation, Request, Response, elements, escape};

/// The least size of each part but the last.
const PART_BYTES_MIN: usize = 5 << 20;

pub(super) struct Object {
    pub(super) bytes: Vec<u8>,
    tag: u64,
}

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) objects: BTreeMap<String, Object>,
    /// For each upload's key and ID, its parts by their tags.
    pub(super) uploads: BTreeMap<(String, String), BTreeMap<String, Vec<u8>>>,
    /// Counts the requests, and so provides tags and IDs.
    serial: u64,
}

impl Bucket {
    pub(super) fn handle(&mut self, request: &Request) -> Response {
        self.serial += 1;
        self.answer(request).unwrap_or_else(|| Response::empty(404))
    }

    fn answer(&mut self, request: &Request) -> Option<Response> {
        let (key, serial) = (&request.key, self.serial.to_string());
        let upload = (
            key.clone(),
            request.fields.get("uploadId").unwrap_or(&serial).clone(),
        );
        Some(match request.operation {
            Operation::Head | Operation::Get => self.objects.get(key)?.get(request),
            Operation::List => self.list(key),
            Operation::Copy => Response::empty(400),
            Operation::PutIfAbsent if self.objects.contains_key(key) => Response::empty(412),
            Operation::Put | Operation::PutIfAbsent => self.put(key, request.body.clone()),
            Operation::Delete => {
                self.objects.remove(key);
                let deleted = format!("<Deleted><Key>{}</Key></Deleted>", escape(key));
                Response::ok(format!("<DeleteResult>{deleted}</DeleteResult>"))
            }
            Operation::CreateUpload => {
                self.uploads.insert(upload, BTreeMap::new());
                Response::ok(format!("<Result><UploadId>{serial}</UploadId></Result>"))
            }
            Operation::UploadPart => {
                self.uploads
                    .get_mut(&upload)?
                    .insert(serial.clone(), request.body.clone());
                Response::ok("").with("ETag", serial)
            }
            Operation::CompleteUpload => {
                let (stored, tags) = (
                    self.uploads.remove(&upload)?,
                    elements(&request.body, "ETag"),
                );
                let parts: Vec<_> = tags.iter().map(|tag| &*stored[tag]).collect();
                if parts
                    .iter()
                    .rev()
                    .skip(1)
                    .any(|part| part.len() < PART_BYTES_MIN)
                {
                    return Some(Response::empty(400));
                }
                self.put(key, parts.concat())
            }
            Operation::AbortUpload => self.uploads.remove(&upload).map(|_| Response::empty(204))?,
        })
    }

    fn put(&mut self, key: &str, bytes: Vec<u8>) -> Response {
        let tag = self.serial;
        self.objects.insert(key.to_owned(), Object { bytes, tag });
        Response::ok(format!("<Result><ETag>{tag}</ETag></Result>")).with("ETag", tag)
    }

    fn list(&self, prefix: &str) -> Response {
        let entries = self.objects.iter().filter_map(|(key, object)| {
            Some(match key.strip_prefix(prefix)?.find('/') {
                Some(end) => format!(
                    "<CommonPrefixes><Prefix>{}</Prefix></CommonPrefixes>",
                    escape(&key[..=prefix.len() + end])
                ),
                None => format!(
                    "<Contents><Key>{}</Key><Size>{}</Size><ETag>{}</ETag>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    escape(key),
                    object.bytes.len(),
                    object.tag
                ),
            })
        });
        let entries: String = entries.collect::<BTreeSet<_>>().into_iter().collect();
        Response::ok(format!("<ListBucketResult>{entries}</ListBucketResult>"))
    }
}

impl Object {
    fn get(&self, request: &Request) -> Response {
        let Some(range) = request.fields.get("range") else {
            return Response::ok(&*self.bytes).with("ETag", self.tag);
        };
        let bounds: Vec<usize> = range.split(['=', '-']).flat_map(str::parse).collect();
        let (first, size) = (bounds[0], self.bytes.len());
        if first >= size {
            return Response::empty(416);
        }
        let last = bounds[1].min(size - 1);
        Response::new(206, &self.bytes[first..=last])
            .with("ETag", self.tag)
            .with("Content-Range", format!("bytes {first}-{last}/{size}"))
    }
}
