//! `--backup s3://BUCKET/PATH`. The store and its keys come from the variables of AWS's own tools, because other users
//! of the host can read a command line.

use std::path::Path;

use serde_json::{Value, json};

use pgherd_config::address::split_host_port;
use pgherd_io::failure::Failure;
use pgherd_io::files;

use super::files::{Access, Writer};

/// The bucket and its path, if the option names one.
pub(super) fn named(option: &Path) -> Option<(&str, String)> {
    let rest = option.to_str()?.strip_prefix("s3://")?;
    let (name, path) = rest.split_once('/').unwrap_or((rest, ""));
    Some((name, format!("/{}", path.trim_matches('/'))))
}

/// The setting `backup.repository`, with the keys themselves.
pub(super) fn setting(name: &str, path: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Value, String> {
    let is_plain =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let is_part = |part: &str| is_plain(part) && !part.starts_with('.');
    if !is_plain(name) || !path.split_terminator('/').skip(1).all(is_part) {
        return Err("write s3://BUCKET/PATH, with letters, digits, `-`, `_` and `.`".to_owned());
    }
    let variable = |name: &str| variable(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    let missing = |name: &str| format!("the variable {name} is not set; export it, and use `sudo --preserve-env`");
    let needed = |name: &str| variable(name).ok_or_else(|| missing(name));
    if variable("AWS_SESSION_TOKEN").is_some() {
        return Err("the keys of AWS_SESSION_TOKEN expire, and backups would fail then; use lasting keys".to_owned());
    }
    let (key, secret) = (needed("AWS_ACCESS_KEY_ID")?, needed("AWS_SECRET_ACCESS_KEY")?);
    let url = variable("AWS_ENDPOINT_URL_S3").or_else(|| variable("AWS_ENDPOINT_URL"));
    let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    let region =
        region.or_else(|| url.as_ref().map(|_| "us-east-1".to_owned())).ok_or_else(|| missing("AWS_REGION"))?;
    let mut setting = json!({
        "type": "s3", "bucket": name, "path": path, "endpoint": format!("s3.{region}.amazonaws.com"), "region": region,
        "key": key, "key_secret": secret,
    });
    // The certificate of AWS does not cover a host name with further dots.
    if url.is_some() || name.contains('.') {
        setting["uri_style"] = json!("path");
    }
    if let Some(url) = url {
        let address = url.strip_prefix("https://").map(|rest| rest.trim_end_matches('/'));
        let address = address.filter(|rest| !rest.contains(['/', '@'])).and_then(|rest| split_host_port(rest, 443));
        let (host, port) = address.ok_or("write AWS_ENDPOINT_URL as https://HOST:PORT; pgBackRest needs TLS")?;
        (setting["endpoint"], setting["port"]) = (json!(host), json!(port));
    }
    if let Some(file) = variable("AWS_CA_BUNDLE") {
        setting["ca_file"] = json!(std::path::absolute(file).map_err(|error| format!("AWS_CA_BUNDLE: {error}"))?);
    }
    Ok(setting)
}

/// Moves the keys and the CA of a setting into files whose paths begin with `prefix`. `pgherd join` copies these.
pub(super) fn write_files(setting: &mut Value, prefix: &Path, writer: &Writer) -> Result<(), Failure> {
    let (Some(setting), prefix) = (setting.as_object_mut(), prefix.display()) else { return Ok(()) };
    for name in ["key", "key_secret"] {
        let (path, secret) = (format!("{prefix}_{name}"), setting.shift_remove(name).unwrap_or_default());
        writer.create(Path::new(&path), secret.as_str().unwrap_or_default(), Access::Service)?;
        setting.insert(format!("{name}_file"), path.into());
    }
    if let Some(Value::String(path)) = setting.get_mut("ca_file") {
        let text = files::read_small(Path::new(path));
        let text = text.map_err(|error| Failure::new(format!("cannot read {path}")).because(error))?;
        *path = format!("{prefix}_authority.pem");
        writer.create(Path::new(path), &text, Access::All)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_option_and_the_variables_name_a_bucket_or_what_is_wrong() {
        for (option, variables, expected) in [
            ("s3://b/x/y/", "AWS_REGION=eu-1", r#""path":"/x/y","endpoint":"s3.eu-1.amazonaws.com""#),
            ("s3://b", "AWS_DEFAULT_REGION=eu-1", r#""bucket":"b","path":"/""#),
            ("s3://a.b", "AWS_REGION=eu-1", r#""uri_style":"path""#),
            ("s3://b", "AWS_ENDPOINT_URL=https://store:9000/", r#""uri_style":"path","port":9000"#),
            ("s3://b", "AWS_ENDPOINT_URL=http://store", "needs TLS"),
            ("s3://b", "AWS_REGION=", "AWS_REGION is not set"),
            ("s3://b", "AWS_ACCESS_KEY_ID=", "AWS_ACCESS_KEY_ID is not set"),
            ("s3://b", "AWS_SESSION_TOKEN=t", "expire"),
            ("s3://", "", "write s3://BUCKET/PATH"),
            ("s3://b/../c", "", "write s3://BUCKET/PATH"),
        ] {
            let all = format!("{variables} AWS_ACCESS_KEY_ID=k AWS_SECRET_ACCESS_KEY=s");
            let variable =
                |name: &str| all.split(' ').find_map(|it| Some(it.strip_prefix(name)?.strip_prefix('=')?.to_owned()));
            let (name, path) = named(Path::new(option)).unwrap();
            let result = setting(name, &path, variable).map_or_else(|why| why, |setting| setting.to_string());
            assert!(result.contains(expected), "{option} {variables}: {result}");
        }
    }
}
