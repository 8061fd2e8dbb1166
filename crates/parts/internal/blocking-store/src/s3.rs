//! A client of S3 whose timeouts follow progress.
//!
//! By default, `object_store` ends each request after 30 seconds, even while data flows.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{BackoffConfig, ClientOptions, Result, RetryConfig};
use url::Url;

/// How long the store may send nothing, unless `AWS_READ_TIMEOUT` is set.
const SILENCE: Duration = Duration::from_secs(30);
/// A request with a larger body is an upload.
const SMALL_BODY_BYTES: usize = 256 << 10;
/// The store is silent while it receives, and the HTTP client does not report what it has sent.
/// This allows 8 MiB at 14 kB/s. TCP ends a connection without progress sooner.
const UPLOAD_SILENCE: Duration = Duration::from_secs(600);

pub(crate) fn open(url: &Url, settings: BTreeMap<String, String>) -> Result<AmazonS3> {
    let options = ClientOptions::new()
        .with_timeout_disabled()
        .with_read_timeout(SILENCE);
    // With the default base of 2, the random pauses hardly grow, and ten retries take 3 seconds.
    let backoff = BackoffConfig {
        base: 10.0,
        max_backoff: Duration::from_secs(4),
        ..BackoffConfig::default()
    };
    let mut builder = AmazonS3Builder::new()
        .with_url(url.as_str())
        .with_client_options(options)
        .with_retry(RetryConfig {
            backoff,
            ..RetryConfig::default()
        })
        .with_http_connector(Connector);
    // A user who has raised the limit of a whole request expects the store to be silent as long.
    let silence = settings
        .get("AWS_TIMEOUT")
        .map(|limit| ("AWS_READ_TIMEOUT".to_owned(), limit.clone()));
    for (name, value) in silence.into_iter().chain(settings) {
        // The environment also has variables for other programs, such as `AWS_PAGER`.
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    builder.build()
}

#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> Result<HttpClient> {
        let connect = |options| ReqwestConnector::default().connect(options);
        let for_uploads = options.clone().with_read_timeout(UPLOAD_SILENCE);
        Ok(HttpClient::new(Clients {
            uploads: connect(&for_uploads)?,
            others: connect(options)?,
        }))
    }
}

#[derive(Debug)]
struct Clients {
    uploads: HttpClient,
    others: HttpClient,
}

type Answer<'a> = Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'a>>;

impl HttpService for Clients {
    fn call<'a: 'b, 'b>(&'a self, request: HttpRequest) -> Answer<'b> {
        let is_upload = request.body().content_length() > SMALL_BODY_BYTES;
        let is_download = request.headers().contains_key("range");
        let client = if is_upload {
            &self.uploads
        } else {
            &self.others
        };
        Box::pin(async move {
            let response = client.execute(request).await?;
            // `object_store` would repeat this request ten times, as for any other 5xx.
            if response.status() == 501 {
                let message = format!("status code: {}", response.status());
                return Err(HttpError::new(
                    HttpErrorKind::Unknown,
                    std::io::Error::other(message),
                ));
            }
            if is_download {
                Ok(response)
            } else {
                receive(response).await
            }
        })
    }
}

/// Reads a whole answer, and reports transient failures as the kind that `object_store` retries.
/// By itself, it resumes only the body of a download.
async fn receive(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let body = body
        .bytes()
        .await
        .map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
    if head.status.is_client_error() {
        for code in ["RequestTimeout", "ConditionalRequestConflict"] {
            if String::from_utf8_lossy(&body).contains(&format!("<Code>{code}</Code>")) {
                return Err(HttpError::new(
                    HttpErrorKind::Request,
                    std::io::Error::other(code),
                ));
            }
        }
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}
