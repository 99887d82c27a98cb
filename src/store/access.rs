//! Access control of the store: TLS, and a user with a password, through etcd's authentication calls.
//!
//! A client with write access controls the clusters in the store, and so the commands that their members run. A
//! client calls `Authenticate` once and sends the token from the response with every other call. The store creates a
//! new token at each start; clients whose token is refused call `Authenticate` again.

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::body::Body as AxumBody;
use axum::extract::Request as HttpRequest;
use axum::http::{HeaderMap, Response as HttpResponse};
use axum::middleware::{Next, from_fn};
use axum::routing::post;
use subtle::ConstantTimeEq as _;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::transport::Identity;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use pgherd_config::Secret;
use pgherd_io::random;

/// The call that returns a token.
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// Headers that may contain the token: etcd's own, and that of its HTTP gateway.
const TOKEN_HEADERS: [&str; 2] = ["token", "authorization"];

/// What clients need to use the store; by default nothing.
#[derive(Clone, Debug, Default)]
pub struct StoreAccess {
    /// Certificate and key of the server. `None`: no TLS.
    pub identity: Option<Identity>,
    /// The only user. `None`: no authentication.
    pub login: Option<StoreUser>,
}

/// Name and password of the store's user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreUser {
    /// The user's name.
    pub name: String,
    /// The user's password.
    pub password: Secret,
}

/// etcd's `AuthenticateRequest`, which the client library does not export.
#[derive(Clone, PartialEq, prost::Message)]
struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    password: String,
}

/// etcd's `AuthenticateResponse` without its header, which clients do not read.
#[derive(Clone, PartialEq, prost::Message)]
struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    token: String,
}

impl StoreUser {
    fn token_for(&self, request: &AuthenticateRequest, token: &str) -> Result<AuthenticateResponse, Status> {
        let is_known = is_same(&request.name, &self.name) & is_same(&request.password, self.password.reveal());
        if !is_known {
            tracing::warn!(user = request.name, "a client gave a wrong name or password");
            return Err(Status::invalid_argument("etcdserver: authentication failed, invalid user ID or password"));
        }
        Ok(AuthenticateResponse { token: token.to_owned() })
    }
}

/// Adds authentication to the router: all other calls must contain the token.
///
/// # Errors
///
/// Fails when the operating system supplies no random numbers for the token.
pub(super) fn add_authentication(router: Router, login: Option<StoreUser>) -> io::Result<Router> {
    let Some(login) = login else { return Ok(router) };
    let (login, token) = (Arc::new(login), Arc::<str>::from(random::password()?));
    let known = Arc::clone(&token);
    let authenticate = move |request: HttpRequest| authenticate(Arc::clone(&login), Arc::clone(&known), request);
    let check = move |request: HttpRequest, next: Next| {
        let refusal = refusal(request.uri().path(), request.headers(), &token);
        async move {
            match refusal {
                Some(status) => status.into_http::<Body>().map(AxumBody::new),
                None => next.run(request).await,
            }
        }
    };
    Ok(router.route(AUTHENTICATE, post(authenticate)).layer(from_fn(check)))
}

async fn authenticate(login: Arc<StoreUser>, token: Arc<str>, request: HttpRequest) -> HttpResponse<Body> {
    let mut grpc = Grpc::new(ProstCodec::<AuthenticateResponse, AuthenticateRequest>::default());
    let answer = service_fn(move |request: Request<AuthenticateRequest>| {
        let answer = login.token_for(request.get_ref(), &token).map(Response::new);
        async move { answer }
    });
    grpc.unary(answer, request).await
}

fn refusal(path: &str, headers: &HeaderMap, token: &str) -> Option<Status> {
    if path == AUTHENTICATE {
        return None;
    }
    let Some(given) = TOKEN_HEADERS.iter().find_map(|name| headers.get(*name)) else {
        return Some(Status::invalid_argument("etcdserver: user name is empty"));
    };
    let is_valid = bool::from(given.as_bytes().ct_eq(token.as_bytes()));
    (!is_valid).then(|| Status::unauthenticated("etcdserver: invalid auth token"))
}

/// Compares in constant time for texts of the same length.
fn is_same(given: &str, wanted: &str) -> bool {
    given.as_bytes().ct_eq(wanted.as_bytes()).into()
}
