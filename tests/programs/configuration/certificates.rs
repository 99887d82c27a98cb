//! One table of certificates for all TLS clients. The server only makes the handshake: a client has accepted it when
//! its first request arrives.

mod clients;
mod files;

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use pgherd::io::tls::{self, ClientAuth, Identity};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::support::wait::Wait;
use clients::{CLIENTS, Client, Settings};

/// How a case differs from the usual files, and the words of its refusal; none if it is accepted. `files` makes them.
const CASES: &[(&str, &[&str])] = &[
    ("", &[]),
    ("host=localhost", &[]),
    ("server=version1", &[]),
    ("server=version1-self ca=version1-self", &[]),
    ("server=self ca=self", &[]),
    ("server=common-name host=localhost", &[]),
    ("server=wildcard host=db.example.test", &[]),
    ("server=chain", &[]),
    ("server=version1-chain", &[]),
    ("server=rsa", &[]),
    ("server=p384", &[]),
    ("server=p521", &[]),
    ("server=ed25519", &[]),
    ("ca=bundle", &[]),
    ("ca=edited", &[]),
    ("cert=version1", &[]),
    ("cert=self", &[]),
    ("cert=chain", &[]),
    ("cert=rsa", &[]),
    ("cert=p384", &[]),
    ("cert=p521", &[]),
    ("cert=ed25519", &[]),
    ("cert=rsa key=pkcs1", &[]),
    ("key=sec1", &[]),
    ("key=der", &[]),
    ("cert=both", &[]),
    ("key=edited", &[]),
    ("key=encrypted password=sesame", &[]),
    ("key=old-encrypted password=sesame", &[]),
    ("server=expired", &["127.0.0.1", "expired", "renew it"]),
    ("server=early", &["127.0.0.1", "not valid yet", "check the clocks"]),
    ("server=expired-self ca=expired-self", &["expired", "check the clocks"]),
    ("server=wildcard", &["127.0.0.1", "only valid for *.example.test", "use one of its names"]),
    ("server=wildcard host=a.db.example.test", &["not valid for name", "use one of its names"]),
    ("server=version1 host=localhost", &["localhost", "only valid for 127.0.0.1", "use one of its names"]),
    ("ca=self", &["127.0.0.1", "no trusted CA", "add its CA"]),
    ("server=self", &["127.0.0.1", "no trusted CA", "add its CA"]),
    ("server=version1-self", &["127.0.0.1", "no trusted CA", "add its CA"]),
    ("server=without-chain", &["127.0.0.1", "no trusted CA", "whole chain"]),
    ("server=for-clients", &["127.0.0.1", "key usage", "serverAuth"]),
    ("cert=expired", &["127.0.0.1", "CertificateExpired", "configure a current one"]),
    ("cert=version1-self", &["127.0.0.1", "UnknownCA", "from a CA that it trusts"]),
    ("key=rsa", &["rsa.key", "does not belong", "name the key"]),
    ("key=encrypted", &["encrypted.key", "is encrypted", "openssl pkey"]),
    ("key=encrypted password=wrong", &["encrypted.key", "is the password right?"]),
];

/// Succeeds if a request follows the handshake.
async fn has_request(mut stream: TcpStream, acceptor: TlsAcceptor, client: Client) -> std::io::Result<()> {
    if client == Client::Postgres {
        stream.read_u64().await?;
        stream.write_all(b"S").await?;
    }
    match acceptor.accept(stream).into_fallible().await {
        Ok(mut session) => session.read_u8().await.map(drop),
        // A socket that is closed with unread data would take the alert with it.
        Err((error, mut stream)) => stream.read_to_end(&mut Vec::new()).await.and(Err(error)),
    }
}

/// The error is that of the client.
async fn attempt(client: Client, settings: &Settings<'_>) -> Result<(), String> {
    let (cert, key) = (settings.file("server", "pem"), settings.file("server", "key"));
    let trusted = settings.directory.join("bundle.pem").display().to_string();
    let clients = if client.has_certificate() { ClientAuth::Required(&trusted) } else { ClientAuth::None };
    let server = tls::server_config(Identity { cert: &cert, key: Some(&key), password: None }, clients, None);
    let acceptor = TlsAcceptor::from(server.unwrap().config);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut request = Box::pin(client.request(settings, listener.local_addr().unwrap().port()));
    let mut connections = tokio::task::JoinSet::<std::io::Result<()>>::new();
    loop {
        tokio::select! {
            biased;
            Some(ended) = connections.join_next() => if ended.unwrap().is_ok() { return Ok(()) },
            Ok((stream, _)) = listener.accept() => drop(connections.spawn(has_request(stream, acceptor.clone(), client))),
            error = &mut request => return Err(error),
        }
    }
}

/// What is wrong with a client in a case.
async fn fault(client: Client, directory: &Path, (case, words): (&str, &[&str])) -> Option<String> {
    let settings = Some(Settings { directory, case }).filter(|settings| client.supports(settings))?;
    // A setting with the content of a file has no name of a file.
    let words = words.iter().map(|word| match client == Client::KubernetesData && word.ends_with(".key") {
        true => "client-key-data",
        false => word,
    });
    let words = Vec::from_iter(words);
    let mut wait = Wait::at_most(Duration::from_secs(20));
    loop {
        match attempt(client, &settings).await {
            Ok(()) if words.is_empty() => return None,
            Err(error) if !words.is_empty() && words.iter().all(|word| error.contains(word)) => return None,
            // On a busy machine, the client's time limit may come before the handshake.
            Err(error) if !error.contains("certificate") && wait.pause().await => {}
            other => return Some(format!("{client:?}, {case}: {other:?}")),
        }
    }
}

#[tokio::test]
async fn all_clients_accept_and_refuse_the_same_certificates() {
    let Some(directory) = files::make() else { return };
    let (accepted, refused): (Vec<_>, Vec<_>) = CASES.iter().copied().partition(|(_, words)| words.is_empty());
    let mut faults = Vec::new();
    // Clients repeat a refused handshake until their time limit, so these cases run at once.
    for cases in accepted.chunks(1).chain([&refused[..]]) {
        let all = cases.iter().flat_map(|case| CLIENTS.map(|client| fault(client, directory.path(), *case)));
        faults.extend(join_all(all).await.into_iter().flatten());
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
