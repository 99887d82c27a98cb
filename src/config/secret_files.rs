//! Reads the files that settings name: secrets, certificates and keys. In their paths, `${CREDENTIALS_DIRECTORY}` is
//! the directory of systemd's credentials. [`secret_settings`](super::secret_settings) lists the settings.

use serde_json::{Map, Value};

use super::finding::ConfigError;
use super::overlay::{EnvVars, MergedConfig};
use super::secret_settings::{HOSTS_FILE, SUFFIX, names_file, secret_of};

/// The variable in which systemd passes the directory of a unit's credentials (`LoadCredential=`).
const CREDENTIALS_DIRECTORY: &str = "CREDENTIALS_DIRECTORY";
const PLACEHOLDER: &str = "${CREDENTIALS_DIRECTORY}";

/// A setting that names a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSetting {
    /// The setting, as keys joined by dots.
    pub setting: String,
    /// The path, with the variable replaced.
    pub path: String,
    /// The file contains a secret. Otherwise it is a certificate, a key or a list of CAs.
    pub is_secret: bool,
}

/// Returns the secret in a file, `None` to leave the setting out, or the problem with the file.
pub type SecretReader<'a> = &'a mut dyn FnMut(&FileSetting) -> Result<Option<String>, String>;

/// The environment for a program that does not run in the agent's unit. There the variable stands for itself, so that
/// messages contain the path as it is configured.
pub fn outside_of_unit(environment: &EnvVars) -> EnvVars {
    let mut environment = environment.clone();
    environment.entry(CREDENTIALS_DIRECTORY.to_owned()).or_insert_with(|| PLACEHOLDER.to_owned());
    environment
}

/// Whether the path is in systemd's directory, which is unknown here.
pub fn is_in_unknown_directory(path: &str) -> bool {
    path.contains(PLACEHOLDER)
}

impl MergedConfig {
    /// Replaces each `X_file` in the document by `X` with the content of the file, and the variable in all other paths.
    /// Returns the files. `read` returns the secret in a file, or `None` to leave the setting out.
    ///
    /// # Errors
    ///
    /// Fails if a setting and its twin are both set, if a path cannot be used, or with the error of `read`.
    pub fn read_secrets(
        &mut self,
        environment: &EnvVars,
        read: SecretReader<'_>,
    ) -> Result<Vec<FileSetting>, ConfigError> {
        let mut named = Vec::new();
        find(&self.document, &mut Vec::new(), &mut named);
        let mut files = Vec::new();
        for (keys, value) in named {
            // Templates write an empty path for a certificate that is not used.
            if value == "" && !keys.last().is_some_and(|key| key.ends_with(SUFFIX)) {
                self.remove(&keys);
                continue;
            }
            let file = self.read_secret(&keys, &value, environment, read);
            let invalid = |message| ConfigError::Invalid { path: keys.join("."), message }.located(&self.origins);
            files.push(file.map_err(invalid)?);
        }
        Ok(files)
    }

    fn remove(&mut self, keys: &[String]) {
        let names: Vec<&str> = keys.iter().map(String::as_str).collect();
        if let Some((key, parents)) = names.split_last()
            && let Some(map) = map_at(&mut self.document, parents)
        {
            map.shift_remove(*key);
        }
    }

    fn read_secret(
        &mut self,
        keys: &[String],
        value: &Value,
        environment: &EnvVars,
        read: SecretReader<'_>,
    ) -> Result<FileSetting, String> {
        let names: Vec<&str> = keys.iter().map(String::as_str).collect();
        let (Some((key, parents)), Some(text)) = (names.split_last(), value.as_str().filter(|text| !text.is_empty()))
        else {
            return Err("is not a path; write the path of a file".to_owned());
        };
        let setting = names.join(".");
        let is_secret = key.ends_with(SUFFIX) && *key != HOSTS_FILE;
        let mut path = expand(text, environment)?;
        if key.ends_with(SUFFIX) && !path.starts_with('/') && !is_in_unknown_directory(&path) {
            path = self.origins.directory_of(&setting).join(&path).display().to_string();
        }
        let file = FileSetting { setting, path, is_secret };
        let secret = secret_of(&names);
        let secret_setting = [parents, secret.as_slice()].concat().join(".");
        let place = self.origins.locate(&secret_setting, &secret_setting);
        let Some(map) = map_at(&mut self.document, parents) else { return Ok(file) };
        if secret.and_then(|secret| map.get(secret)).is_some_and(|value| !value.is_null()) {
            return Err(format!("{place} is set, too; remove one of them"));
        }
        // pgBackRest reads this key from the file by itself.
        let wants_path =
            file.setting == "backup.repository.key_file" && map.get("type").is_some_and(|kind| kind == "gcs");
        let content = if is_secret && !wants_path { read(&file)? } else { Some(file.path.clone()) };
        match secret {
            None => drop(map.insert((*key).to_owned(), Value::from(file.path.as_str()))),
            Some(secret) => {
                map.shift_remove(*key);
                map.extend(content.map(|content| (secret.to_owned(), Value::from(content))));
                self.origins.add_secret(&secret_setting, &file.path);
            }
        }
        Ok(file)
    }
}

/// Finds all settings that name a file. Returns their keys and values.
fn find(map: &Map<String, Value>, keys: &mut Vec<String>, found: &mut Vec<(Vec<String>, Value)>) {
    for (key, value) in map.iter().filter(|(_, value)| !value.is_null()) {
        keys.push(key.clone());
        let names: Vec<&str> = keys.iter().map(String::as_str).collect();
        if secret_of(&names).is_some() || names_file(&names) {
            found.push((keys.clone(), value.clone()));
        } else if let Value::Object(inner) = value {
            find(inner, keys, found);
        }
        keys.pop();
    }
}

fn map_at<'a>(document: &'a mut Map<String, Value>, keys: &[&str]) -> Option<&'a mut Map<String, Value>> {
    keys.iter().try_fold(document, |map, key| map.get_mut(*key)?.as_object_mut())
}

fn expand(path: &str, environment: &EnvVars) -> Result<String, String> {
    if !path.contains(PLACEHOLDER) {
        return Ok(path.to_owned());
    }
    let directory = environment.get(CREDENTIALS_DIRECTORY).filter(|directory| !directory.is_empty());
    let directory = directory.ok_or_else(|| {
        format!("the variable {CREDENTIALS_DIRECTORY} is not set; systemd sets it for a unit with LoadCredential=")
    })?;
    Ok(path.replace(PLACEHOLDER, directory))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overlay;
    use serde_json::json;

    fn environment(pairs: &[(&str, &str)]) -> EnvVars {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// Merges the files `/etc/a.yml` and `/etc/b/b.yml`. The content of each secret file is `<PATH>`.
    fn resolved(texts: [&str; 2], variables: &[(&str, &str)]) -> Result<(Value, Vec<FileSetting>), String> {
        let files = [("/etc/a.yml".to_owned(), texts[0].to_owned()), ("/etc/b/b.yml".to_owned(), texts[1].to_owned())];
        let variables = environment(variables);
        let mut merged = overlay::assemble(&files, &variables).unwrap();
        assert_eq!(merged.findings, []);
        let files = merged.read_secrets(&variables, &mut |file| match file.path.ends_with("bad") {
            true => Err("it is bad".to_owned()),
            false => Ok(Some(format!("<{}>", file.path))),
        });
        files.map(|files| (Value::Object(merged.document), files)).map_err(|error| error.to_string())
    }

    #[test]
    fn every_secret_has_a_twin() {
        let variables = [
            ("PATRONI_SUPERUSER_PASSWORD_FILE", "/1"),
            ("PATRONI_REPLICATION_SSLPASSWORD_FILE", "/2"),
            ("PATRONI_REWIND_PASSWORD_FILE", "/3"),
            ("PATRONI_RESTAPI_PASSWORD_FILE", "/4"),
            ("PATRONI_RESTAPI_KEYFILE_PASSWORD_FILE", "/5"),
            ("PATRONI_CTL_PASSWORD_FILE", "/6"),
            ("PATRONI_CTL_KEYFILE_PASSWORD_FILE", "/7"),
            ("PATRONI_ETCD3_PASSWORD_FILE", "/8"),
            ("PATRONI_CONSUL_TOKEN_FILE", "/9"),
            ("PATRONI_ZOOKEEPER_KEY_PASSWORD_FILE", "/10"),
        ];
        let yaml = "zookeeper: {auth_data: {digest_file: /11}}\n\
                    backup: {repository: {type: s3, key_file: /12, key_secret_file: /13}, encryption_key_file: /14, \
                    options: {repo2-cipher-pass_file: /15, repo1-storage-ca-file: /ca}}";
        let (document, files) = resolved(["{}", yaml], &variables).unwrap();
        assert_eq!(
            document,
            json!({
                "zookeeper": {"auth_data": {"digest": "</11>"}, "key_password": "</10>"},
                "backup": {
                    "repository": {"type": "s3", "key": "</12>", "key_secret": "</13>"},
                    "encryption_key_file": "/14",
                    "options": {"repo1-storage-ca-file": "/ca", "repo2-cipher-pass": "</15>"},
                },
                "restapi": {"authentication": {"password": "</4>"}, "keyfile_password": "</5>"},
                "ctl": {"authentication": {"password": "</6>"}, "keyfile_password": "</7>"},
                "postgresql": {"authentication": {
                    "superuser": {"password": "</1>"},
                    "replication": {"sslpassword": "</2>"},
                    "rewind": {"password": "</3>"},
                }},
                "consul": {"token": "</9>"},
                "etcd3": {"password": "</8>"},
            })
        );
        assert_eq!(files.iter().filter(|file| file.is_secret).count(), 15);
        let (document, _) = resolved(["{}", "backup: {repository: {type: gcs, key_file: /sa.json}}"], &[]).unwrap();
        assert_eq!(document["backup"]["repository"]["key"], "/sa.json");
    }

    #[test]
    fn paths_are_relative_to_their_file_and_may_name_credentials() {
        let yaml = "restapi: {certfile: '${CREDENTIALS_DIRECTORY}/cert', cafile: ca}\netcd3: {password_file: secrets/etcd, \
             hosts_file: servers}";
        let credentials = [("CREDENTIALS_DIRECTORY", "/run/c"), ("PATRONI_CTL_PASSWORD_FILE", "ctl")];
        let (document, _) = resolved(["scope: a", yaml], &credentials).unwrap();
        assert_eq!(document["restapi"], json!({"certfile": "/run/c/cert", "cafile": "ca"}));
        assert_eq!(document["etcd3"], json!({"password": "</etc/b/secrets/etcd>", "hosts_file": "/etc/b/servers"}));
        assert_eq!(document["ctl"]["authentication"]["password"], "</etc/ctl>");
        let error = resolved(["scope: a", yaml], &[]).unwrap_err();
        assert!(error.contains("restapi.certfile") && error.contains("LoadCredential="), "{error}");
        let outside = outside_of_unit(&EnvVars::new());
        assert_eq!(expand("${CREDENTIALS_DIRECTORY}/x", &outside).unwrap(), "${CREDENTIALS_DIRECTORY}/x");
    }

    #[test]
    fn an_empty_path_is_not_set() {
        let yaml = "restapi: {certfile: '', cafile: ''}\netcd3: {cacert: '', cert: ''}\npostgresql: {authentication: \
                    {replication: {sslcert: '', username: r}}}";
        let (document, files) = resolved(["scope: a", yaml], &[]).unwrap();
        assert_eq!((&document["restapi"], &document["etcd3"], files.len()), (&json!({}), &json!({}), 0));
        assert_eq!(document["postgresql"]["authentication"]["replication"], json!({"username": "r"}));
        // Without its file, the member would run without a password.
        assert!(resolved(["scope: a", "etcd3: {password_file: ''}"], &[]).is_err());
    }

    #[test]
    fn the_later_document_has_priority_over_the_twin() {
        let (secret, file) = ("ctl: {authentication: {password: p}}", "ctl: {authentication: {password_file: /f}}");
        let password = |texts, variables: &[(&str, &str)]| {
            resolved(texts, variables).unwrap().0["ctl"]["authentication"]["password"].as_str().unwrap().to_owned()
        };
        assert_eq!(password([secret, file], &[]), "</f>");
        assert_eq!(password([file, secret], &[]), "p");
        assert_eq!(password([file, file], &[("PATRONI_CTL_PASSWORD", "v")]), "v");
        assert_eq!(password([secret, secret], &[("PATRONI_CTL_PASSWORD_FILE", "/v")]), "</v>");
    }

    #[test]
    fn errors_name_the_setting_and_its_place_but_not_the_secret() {
        let both = "ctl:\n  authentication:\n    password: hidden\n    password_file: /f";
        for (text, expected) in [
            (
                both,
                "ctl.authentication.password_file: ctl.authentication.password (/etc/b/b.yml line 3) is set, too; remove one of them (/etc/b/b.yml line 4)",
            ),
            ("etcd3: {password_file: /bad}", "etcd3.password_file: it is bad (/etc/b/b.yml line 1)"),
            (
                "etcd3: {password_file: {a: b}}",
                "etcd3.password_file: is not a path; write the path of a file (/etc/b/b.yml line 1)",
            ),
        ] {
            assert_eq!(resolved(["{}", text], &[]).unwrap_err(), expected);
        }
    }
}
