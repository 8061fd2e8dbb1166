//! A store's settings, from environment variables.

use std::collections::BTreeMap;

use object_store::ObjectStoreScheme;
use url::Url;

/// The environment variables with a store's settings, with names as expected by `from_env` of its
/// builder. Variables such as `TOKEN` are excluded, as they may belong to another program.
pub(crate) fn settings(
    url: &Url,
    variables: impl Iterator<Item = (String, String)>,
) -> BTreeMap<String, String> {
    let (prefix, others): (_, &[(&str, &str)]) = match ObjectStoreScheme::parse(url) {
        Ok((ObjectStoreScheme::AmazonS3, _)) => ("AWS_", &[]),
        Ok((ObjectStoreScheme::GoogleCloudStorage, _)) => {
            ("GOOGLE_", &[("SERVICE_ACCOUNT", "google_service_account")])
        }
        Ok((ObjectStoreScheme::MicrosoftAzure, _)) => {
            ("AZURE_", &[("IDENTITY_ENDPOINT", "azure_msi_endpoint")])
        }
        _ => return BTreeMap::new(),
    };
    let own = |(key, value): (String, String)| {
        if key.starts_with(prefix) {
            return Some((key, value));
        }
        let other = others.iter().find(|(name, _)| *name == key);
        other.map(|(_, setting)| ((*setting).to_owned(), value))
    };
    variables.filter_map(own).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_reads_only_variables_with_its_prefix() {
        let variables = [
            ("TOKEN", "of a CI job"),
            ("REGION", "another"),
            ("AWS_REGION", "eu-central-1"),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("GOOGLE_BUCKET", "bucket"),
            ("SERVICE_ACCOUNT", "account.json"),
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("IDENTITY_ENDPOINT", "http://127.0.0.1"),
            ("aws_token", "somebody's"),
        ];
        let of = |url: &str| {
            let url = Url::parse(url).unwrap();
            let take = |order: &mut dyn Iterator<Item = &(&str, &str)>| {
                let own = order.map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
                settings(&url, own).into_iter().collect::<Vec<_>>()
            };
            let taken = take(&mut variables.iter());
            assert_eq!(taken, take(&mut variables.iter().rev()));
            let keys = taken.into_iter().map(|(key, _)| key);
            keys.collect::<Vec<_>>()
        };
        assert_eq!(of("s3://bucket/a"), ["AWS_ACCESS_KEY_ID", "AWS_REGION"]);
        assert_eq!(
            of("gs://bucket/a"),
            ["GOOGLE_BUCKET", "google_service_account"]
        );
        assert_eq!(
            of("az://container/a"),
            ["AZURE_STORAGE_ACCOUNT_NAME", "azure_msi_endpoint"]
        );
        for url in ["file:///data", "memory:///", "https://example.org/data"] {
            assert_eq!(of(url), [""; 0], "{url}");
        }
    }
}
