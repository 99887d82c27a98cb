//! Tests with a small name server, and with servers that it names.

use proptest::prelude::*;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::etcd3::{Etcd3, Etcd3Access};
use crate::layout::Layout;
use crate::{Dcs, DcsError, Timing};
use pgherd_store as store;

const TYPE_SRV: u16 = 33;
const NO_SUCH_NAME: u8 = 3;

fn encoded(name: &str) -> Vec<u8> {
    let labels = name.split('.').flat_map(|label| [&[u8::try_from(label.len()).unwrap()], label.as_bytes()].concat());
    labels.chain([0]).collect()
}

fn srv_record(priority: u16, port: u16, target: &str) -> Vec<u8> {
    let target = encoded(target);
    // A pointer to the name in the question.
    let mut record = vec![0xc0, 12];
    let length = u16::try_from(6 + target.len()).unwrap();
    for word in [TYPE_SRV, 1, 0, 60, length, priority, 1, port] {
        record.extend(word.to_be_bytes());
    }
    [record, target].concat()
}

fn response_to(query: &[u8], records: Option<&[Vec<u8>]>) -> Vec<u8> {
    let mut response = query.to_vec();
    response[2] |= 0x80;
    match records {
        Some(records) => response[7] = u8::try_from(records.len()).unwrap(),
        None => response[3] = NO_SUCH_NAME,
    }
    records.unwrap_or_default().iter().for_each(|record| response.extend(record));
    response
}

/// A name server with the records of one name.
struct TestNameServer {
    address: SocketAddr,
    _task: AbortOnDropHandle<()>,
}

async fn name_server(name: &str, records: Vec<Vec<u8>>, is_long: bool) -> TestNameServer {
    let (socket, address, tcp) = loop {
        let socket = UdpSocket::bind(("127.0.0.1", 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        // The port must be free for both UDP and TCP.
        if let Ok(tcp) = TcpListener::bind(address).await {
            break (socket, address, tcp);
        }
    };
    let name = encoded(name);
    let find = move |query: &[u8]| {
        let is_known = query[12..].starts_with(&name);
        response_to(query, is_known.then_some(&records))
    };
    let task = tokio::spawn(async move {
        let mut buffer = [0; 512];
        loop {
            tokio::select! {
                Ok((length, client)) = socket.recv_from(&mut buffer) => {
                    let mut response = find(&buffer[..length]);
                    if is_long && response[3] & 0x0f == 0 {
                        response[2] |= 0x02;
                    }
                    // A response to another query arrives first.
                    let mut foreign = response.clone();
                    foreign[0] ^= 0xff;
                    socket.send_to(&foreign, client).await.unwrap();
                    socket.send_to(&response, client).await.unwrap();
                }
                Ok((mut stream, _)) = tcp.accept() => {
                    let length = stream.read_u16().await.unwrap();
                    stream.read_exact(&mut buffer[..usize::from(length)]).await.unwrap();
                    let response = find(&buffer[..usize::from(length)]);
                    stream.write_u16(u16::try_from(response.len()).unwrap()).await.unwrap();
                    stream.write_all(&response).await.unwrap();
                }
            }
        }
    });
    TestNameServer { address, _task: AbortOnDropHandle::new(task) }
}

fn srv(server: &TestNameServer, suffix: Option<&str>) -> Srv {
    let suffix = suffix.map(str::to_owned);
    Srv { domain: "example.org.".to_owned(), suffix, name_servers: vec![server.address] }
}

async fn find(srv: &Srv) -> Result<Vec<String>, String> {
    srv.find(None, 0, Instant::now() + Duration::from_secs(30)).await
}

#[tokio::test]
async fn the_first_service_with_records_is_used() {
    let records = vec![srv_record(20, 2381, "b.example.org"), srv_record(10, 2379, "a.example.org")];
    let server = name_server("_etcd-ssl._tcp.example.org", records.clone(), false).await;
    let both = ["https://a.example.org:2379", "https://b.example.org:2381"];
    assert_eq!(find(&srv(&server, None)).await.unwrap(), both);
    let long = name_server("_etcd-client-blue._tcp.example.org", records, true).await;
    let both = ["http://a.example.org:2379", "http://b.example.org:2381"];
    assert_eq!(find(&srv(&long, Some("blue"))).await.unwrap(), both);
    let error = find(&srv(&long, None)).await.unwrap_err();
    assert!(error.contains("_etcd-client._tcp.example.org") && error.contains("hosts"), "{error}");
}

#[tokio::test]
async fn client_urls_are_read_from_the_peers() {
    let peer = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let port = peer.local_addr().unwrap().port();
    let server = name_server("_etcd-server._tcp.example.org", vec![srv_record(0, port, "localhost")], false).await;
    let answering = async {
        let (mut stream, _) = peer.accept().await.unwrap();
        let mut buffer = [0; 512];
        let length = stream.read(&mut buffer).await.unwrap();
        assert!(buffer[..length].starts_with(b"GET /members "));
        let body = r#"[{"name": "x", "clientURLs": ["http://10.0.0.1:2379"]}, {"name": "new"}]"#;
        stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{body}").as_bytes()).await.unwrap();
    };
    let srv = srv(&server, None);
    let (found, ()) = tokio::join!(find(&srv), answering);
    assert_eq!(found.unwrap(), ["http://10.0.0.1:2379"]);
}

#[tokio::test]
async fn servers_are_resolved_again_after_a_failure() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let path = dir.path().to_owned();
    let store = async move {
        drop(store::serve(listener, &path, store::access::StoreAccess::default(), std::future::pending::<()>()).await)
    };
    let _store = AbortOnDropHandle::new(tokio::spawn(store));
    let name = "_etcd-client._tcp.example.org";
    let at = |port| vec![srv_record(0, port, "localhost")];
    let access = |server: &TestNameServer| Etcd3Access { srv: Some(srv(server, None)), ..Etcd3Access::default() };
    let timing = Timing { retry_timeout: Duration::from_secs(5), ..Timing::default() };
    let layout = || Layout::new("service", "demo", None);

    let right = name_server(name, at(port), false).await;
    let dcs = Etcd3::new(access(&right), layout(), None, Timing { retry_timeout: Duration::from_secs(60), ..timing });
    assert!(dcs.load().await.is_ok());

    // No server listens on this port: the next try queries DNS again.
    let wrong = name_server(name, at(1), false).await;
    let dcs = Etcd3::new(access(&wrong), layout(), None, Timing { retry_timeout: Duration::from_secs(1), ..timing });
    let error = dcs.load().await.unwrap_err();
    assert!(matches!(&error, DcsError::Unavailable { what, .. } if what.contains("localhost:1")), "{error:?}");
    let unknown = name_server("other.example.org", Vec::new(), false).await;
    let error = Etcd3::new(access(&unknown), layout(), None, timing).load().await.unwrap_err();
    assert!(matches!(&error, DcsError::Unavailable { what, .. } if what.contains("example.org")), "{error:?}");
}

#[test]
fn name_servers_are_parsed_from_resolv_conf() {
    let text = "# nameserver 9.9.9.9\nsearch a b\nnameserver 10.0.0.1\nnameserver fe80::1%eth0\nnameserver x\n";
    let found: Vec<String> = name_servers(text).iter().map(ToString::to_string).collect();
    assert_eq!(found, ["10.0.0.1:53", "[fe80::1]:53"]);
}

#[test]
fn invalid_names_are_refused() {
    assert!(query(1, "a..b").is_err());
    assert!(query(1, &"x".repeat(64)).is_err());
}

#[test]
fn responses_are_parsed() {
    let message = query(7, "a.b").unwrap();
    assert_eq!(parse_response(7, &response_to(&message, None)), DnsResponse::Records(Vec::new()));
    assert_eq!(parse_response(8, &response_to(&message, None)), DnsResponse::Invalid);
    assert_eq!(parse_response(7, &message), DnsResponse::Invalid, "a query is not a response");
    let mut refused = response_to(&message, Some(&[]));
    refused[3] = 5;
    assert!(matches!(parse_response(7, &refused), DnsResponse::Refused(text) if text.contains('5')));
    // A name with a pointer to itself.
    let circle = response_to(&message, Some(&[vec![0xc0, u8::try_from(message.len()).unwrap()]]));
    assert_eq!(parse_response(7, &circle), DnsResponse::Invalid);
}

proptest! {
    #[test]
    fn no_response_panics(noise in proptest::collection::vec(any::<u8>(), 0..200), at in 0usize..60, byte: u8) {
        let message = query(7, "a.b").unwrap();
        let mut response = response_to(&message, Some(&[srv_record(1, 2, "c.d")]));
        let place = at % response.len();
        response[place] = byte;
        let _ = parse_response(7, &response);
        let _ = parse_response(7, &[&message[..2], &[0x81, 0], &noise].concat());
    }
}

#[test]
fn members_start_with_different_servers_of_equal_priority() {
    let record = |priority, host: &str| SrvRecord { priority, host: host.to_owned(), port: 2379 };
    let order = |start_offset| {
        let mut records = [record(1, "a"), record(1, "b"), record(1, "c"), record(2, "d")];
        rotate_equal_records(&mut records, start_offset);
        records.map(|record| record.host).concat()
    };
    assert_eq!([order(0), order(1), order(5)], ["abcd", "bcad", "cabd"]);
}

#[test]
fn fuzz_name_servers() {
    let message = query(7, "a.b").unwrap();
    let examples =
        [response_to(&message, Some(&[srv_record(1, 2, "c.d"), srv_record(0, 9, "e")])), response_to(&message, None)];
    pgherd_testing::fuzz::run("name_servers", examples, |input| format!("{:?}", parse_response(7, input)));
}
