//! An API server of Kubernetes that has too much to do.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pgherd::dcs::{DcsError, Timing, connect_as_member};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::dcs_contract::backend::DEMO;
use crate::dcs_contract::foreign_answers::kubernetes;
use crate::dcs_contract::secured::Files;

/// Refuses all requests, with this header. Returns its address, and the numbers of connections and requests.
async fn refusing(header: &'static str) -> (String, Arc<[AtomicUsize; 2]>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let counted = Arc::clone(&counts);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            counted[0].fetch_add(1, Ordering::Relaxed);
            let counted = Arc::clone(&counted);
            tokio::spawn(async move {
                let mut request = vec![0; 1 << 16];
                while let Ok(1..) = client.read(&mut request).await {
                    counted[1].fetch_add(1, Ordering::Relaxed);
                    let text = "Too many requests, please try again later.\n";
                    let head = format!("Content-Type: text/plain\r\nContent-Length: {}\r\n{header}", text.len());
                    let answer = format!("HTTP/1.1 429 Too Many Requests\r\n{head}\r\n\r\n{text}");
                    client.write_all(answer.as_bytes()).await.unwrap();
                }
            });
        }
    });
    (address, counts)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_api_server_gets_the_pause_that_it_asks_for() {
    let files = Files::new();
    let timing = Timing { retry_timeout: Duration::from_secs(6), ..Timing::default() };
    // The server is asked once more before the time limit, even if it wants a longer pause.
    for (header, most) in [("Retry-After: 2", 4), ("Retry-After: 30", 2)] {
        let (address, counts) = refusing(header).await;
        let dcs = connect_as_member(&kubernetes(&address, &files), &DEMO, "a".into(), timing).unwrap();
        let began = Instant::now();
        let loaded = dcs.load().await;
        assert!(matches!(loaded, Err(DcsError::Unavailable { .. })), "{loaded:?}");
        assert!(format!("{loaded:?}").contains("Too many requests"), "{loaded:?}");
        let [connections, requests] = [0, 1].map(|at| counts[at].load(Ordering::Relaxed));
        assert_eq!(connections, 1, "{header}: the connection is kept");
        assert!((2..=most).contains(&requests), "{header}: {requests} requests in {:?}", began.elapsed());
    }
}
