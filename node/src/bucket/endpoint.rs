//! Chooses the server and the region of a bucket, and the style of its addresses.

use super::credentials::Env;
use crate::config::{BucketSection, is_region};

/// The variables that name a server, in order of precedence.
pub const ENDPOINT_VARIABLES: [&str; 2] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
/// The variables that name a region, in order of precedence.
pub const REGION_VARIABLES: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) url: String,
    pub(super) region: String,
    /// Whether the bucket's name is part of the host name in `url` (virtual-hosted style).
    /// Otherwise the name is the first segment of each request's path (path style).
    pub(super) is_virtual_hosted: bool,
}

impl Endpoint {
    pub(super) fn of(section: &BucketSection, env: Env<'_>) -> Result<Endpoint, String> {
        let region = section.region.clone().or_else(|| REGION_VARIABLES.into_iter().find_map(env));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        if !is_region(&region) {
            return Err("AWS_REGION or AWS_DEFAULT_REGION must be a name such as eu-west-1".to_owned());
        }

        let given = section.endpoint.clone().or_else(|| ENDPOINT_VARIABLES.into_iter().find_map(env));
        // AWS's FIPS endpoints support only virtual-hosted addressing. A bucket name with a dot
        // needs path-style addressing, because AWS's certificates do not cover such a host name.
        let is_fips = |url: &String| url.starts_with("https://s3-fips.") && url.contains(".amazonaws.com");
        let is_virtual_hosted = given.as_ref().is_none_or(is_fips) && !section.name.contains('.');

        let mut url = given.unwrap_or_else(|| aws_url("s3", &region));
        BucketSection::check_endpoint(&url).map_err(|why| format!("the endpoint {why}"))?;
        if is_virtual_hosted {
            url = url.trim_end_matches('/').replacen("://", &format!("://{}.", section.name), 1);
        }
        Ok(Endpoint { url, region, is_virtual_hosted })
    }
}

/// The regional endpoint of a service of AWS.
pub(super) fn aws_url(service: &str, region: &str) -> String {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    format!("https://{service}.{region}.{domain}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(bucket: &str, env: &[(&str, &str)]) -> String {
        let lookup = |name: &str| env.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        Endpoint::of(&BucketSection::of_url(bucket).expect("valid"), &lookup).expect("valid").url
    }

    #[test]
    fn the_url_follows_the_region_and_the_most_specific_variable() {
        assert_eq!(url("s3://b", &[]), "https://b.s3.us-east-1.amazonaws.com");
        assert_eq!(url("s3://a.b", &[]), "https://s3.us-east-1.amazonaws.com");
        assert_eq!(url("s3://b", &[("AWS_DEFAULT_REGION", "cn-north-1")]), "https://b.s3.cn-north-1.amazonaws.com.cn");

        let fips = ("AWS_ENDPOINT_URL", "https://s3-fips.us-east-2.amazonaws.com/");
        assert_eq!(url("s3://b", &[fips]), "https://b.s3-fips.us-east-2.amazonaws.com");
        assert_eq!(url("s3://b", &[fips, ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:9")]), "http://127.0.0.1:9");
    }
}
