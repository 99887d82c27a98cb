//! The connections to an API server, directly or through a proxy. Those of `kube` have other rules for certificates.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::Uri;
use hyper::rt::{Read, Write};
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use kube::client::ConfigExt as _;
use kube::{Client, Config};
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::CertifiedKey;
use tokio::runtime::Handle;
use tower::{BoxError, Service, ServiceBuilder};

use super::login::Proof;
use pgherd_io::tls::{self, Pem, Trust};

/// Reads the certificates. No request is sent yet.
pub(super) fn connect(config: &Config, proof: &Proof, runtime: &Handle) -> Result<Client, String> {
    let _runtime = runtime.enter();
    read_tls(config, proof).and_then(|tls| through_proxy(config, tls)).map_err(|error| error.to_string())
}

fn read_tls(config: &Config, proof: &Proof) -> Result<ClientConfig, BoxError> {
    let file = config.root_cert_file.as_ref().map(|path| path.to_string_lossy());
    let listed = Vec::from_iter(config.root_cert.iter().flatten().cloned().map(CertificateDer::from));
    let trust = match (&file, &config.root_cert) {
        _ if config.accept_invalid_certs => Trust::Insecure,
        (Some(path), _) => Trust::RenewedFile(path),
        (None, Some(_)) => Trust::Certificates(&listed, "`certificate-authority-data` of the kubeconfig"),
        (None, None) => Trust::System,
    };
    Ok(tls::client_config_of(trust.verifier()?, identity(config, proof)?, rustls::DEFAULT_VERSIONS)?)
}

fn identity(config: &Config, proof: &Proof) -> Result<Option<CertifiedKey>, BoxError> {
    if let Some((certificate, key)) = &proof.identity {
        let [certificate, key] = [certificate, key].map(|text| Pem::new("the login program's output", text.as_str()));
        return Ok(Some(certificate.with_key(&key, None)?));
    }
    let user = serde_json::to_value(&config.auth_info)?;
    let read = |name: &str| -> Result<Option<Pem>, BoxError> {
        let Some(data) = user[format!("{name}-data")].as_str() else {
            return Ok(user[name].as_str().map(Pem::read).transpose()?);
        };
        let origin = format!("`{name}-data` of the kubeconfig");
        let bytes = BASE64.decode(String::from_iter(data.split_whitespace()));
        Ok(Some(Pem::new(&origin, bytes.map_err(|_| format!("{origin} is not in Base64; copy it again"))?)))
    };
    match (read("client-certificate")?, read("client-key")?) {
        (Some(certificate), Some(key)) => Ok(Some(certificate.with_key(&key, None)?)),
        (None, None) => Ok(None),
        (Some(_), None) | (None, Some(_)) => {
            Err("the user of the kubeconfig has only one of `client-certificate` and `client-key`; set both".into())
        }
    }
}

fn through_proxy(config: &Config, tls: ClientConfig) -> Result<Client, BoxError> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let Some(url) = config.proxy_url.clone() else { return over(tcp, config, tls) };
    if url.scheme_str() == Some("socks5") {
        return over(SocksV5::new(url, tcp), config, tls);
    }
    let proxy = Matcher::builder().all(url.to_string()).build_lossy().intercept(&config.cluster_url);
    let login = proxy.and_then(|proxy| proxy.basic_auth().cloned());
    let to_proxy = HttpsConnectorBuilder::new().with_tls_config(tls.clone()).https_or_http().enable_http1();
    over(login.into_iter().fold(Tunnel::new(url, to_proxy.wrap_connector(tcp)), Tunnel::with_auth), config, tls)
}

/// Adds TLS, the server's address and the kubeconfig's login to the streams of a connector.
fn over<C>(connector: C, config: &Config, tls: ClientConfig) -> Result<Client, BoxError>
where
    C: Service<Uri> + Clone + Send + Sync + 'static,
    C::Response: Connection + Read + Write + Send + Unpin + 'static,
    C::Future: Send + 'static,
    C::Error: Into<BoxError>,
{
    let mut https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    if let Some(name) = &config.tls_server_name {
        let invalid = |_| format!("`tls-server-name` of the kubeconfig, {name}, is no host name");
        let name = ServerName::try_from(name.clone()).map_err(invalid)?;
        https = https.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    let mut connector = TimeoutConnector::new(https.enable_http1().wrap_connector(connector));
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_write_timeout(config.write_timeout);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(legacy::Builder::new(TokioExecutor::new()).build(connector));
    Ok(Client::new(service, &config.default_namespace))
}
