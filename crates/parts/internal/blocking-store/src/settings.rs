//! A store's settings, from environment variables.

use std::collections::BTreeMap;
use std::io;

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

/// `object_store` reads no profiles, and would use the role of the host instead. As in Amazon's
/// tools, credentials in variables take precedence over the profile.
pub(crate) fn check_profile(settings: &BTreeMap<String, String>) -> io::Result<()> {
    let has = |name| settings.get(name).is_some_and(|value| !value.is_empty());
    let needs_no_profile = has("AWS_ACCESS_KEY_ID")
        || has("AWS_WEB_IDENTITY_TOKEN_FILE")
        || settings
            .get("AWS_SKIP_SIGNATURE")
            .is_some_and(|value| value != "false");
    if has("AWS_PROFILE") && !needs_no_profile {
        let message = "AWS_PROFILE is set, but profiles are not read: unset it, or set AWS_REGION \
                       and the variables from `aws configure export-credentials --format env`";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_is_refused_unless_variables_have_credentials() {
        let mut settings = BTreeMap::from([("AWS_PROFILE".to_owned(), "sales".to_owned())]);
        let error = check_profile(&settings).unwrap_err();
        assert!(error.to_string().contains("export-credentials"), "{error}");
        settings.insert("AWS_ACCESS_KEY_ID".to_owned(), "key".to_owned());
        check_profile(&settings).unwrap();
    }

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
