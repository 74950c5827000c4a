//! Tests of logins: native clients of whole nodes in virtual time, and HTTP and QUIC over sockets on loopback.

use super::{access::CapturedLog, *};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use highwater_broker::{
    config::TlsMode,
    security::auth::{Caller, Channel, Step, test_provider::Provider},
};
use highwater_client::{Client, ConnectError, Credentials, Dialer, Host, NewTopic, Record};
use highwater_gateway::Health;
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    api::{ErrorCode, LogIn, SecretText},
    sasl::scram,
    types::{
        TopicName,
        security::{
            Acl, CLUSTER_NAME, Operation, PatternType, ResourceType, ScramMechanism, SecurityChange, SecurityMode,
            UserName,
        },
    },
    wire::{StreamClosed, memory_connection},
};
use std::{cell::RefCell, net::SocketAddr, path::PathBuf};
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::sleep};

const PASSWORD: &str = "correct horse";

fn ada() -> UserName {
    "ada".parse().unwrap()
}

fn caller_at(address: &str) -> Caller {
    Caller { address: address.into(), ..Caller::for_listener(([10, 0, 0, 1], 7420).into(), true) }
}

/// Connects to each node as to a listener with `require_login`.
struct LoginListeners(BTreeMap<NodeId, Gateway>);

impl LoginListeners {
    fn of(cluster: &TestCluster) -> Arc<Self> {
        Arc::new(Self(cluster.nodes().map(|node| (node, cluster.node(node).unwrap().gateway().clone())).collect()))
    }

    fn open(&self, node: NodeId) -> Arc<dyn Connection> {
        let (server, client) = memory_connection();
        let gateway = self.0[&node].clone();
        let slot = gateway.clients().admit(None).unwrap();
        self.0[&node].spawn_on_arbiter(move || {
            gateway.serve_connection(Arc::new(server), slot, caller_at("10.0.0.9:5000"), true, None)
        });
        Arc::new(client)
    }
}

impl Dialer for LoginListeners {
    fn dial(&self, node: Option<NodeId>, _: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        Box::pin(std::future::ready(Ok(self.open(node.unwrap_or(NodeId(1))))))
    }
}

impl Host for LoginListeners {
    fn now_ms(&self) -> i64 {
        self.0[&NodeId(1)].env().now_ms().cast_signed()
    }
    fn random_u64(&self) -> u64 {
        self.0[&NodeId(1)].env().random_u64()
    }
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::task::spawn_local(task);
    }
}

async fn connect(cluster: &TestCluster, credentials: Credentials) -> Result<Client, ConnectError> {
    let listeners = LoginListeners::of(cluster);
    let builder = Client::builder().dialer(listeners.clone()).host(listeners).bootstrap("node-1");
    builder.credentials(credentials).connect().await
}

async fn assert_login_fails(cluster: &TestCluster, credentials: Credentials) {
    let started = Instant::now();
    let error = connect(cluster, credentials).await.unwrap_err();
    assert_eq!(error, ConnectError::Setup { why: "login failed: invalid credentials".into() });
    assert!(started.elapsed() < Duration::from_millis(500));
}

async fn principal(client: &Client) -> String {
    client.admin().security().await.unwrap().principal.to_string()
}

#[test]
fn client_logs_in_to_every_node_and_wrong_credentials_fail_at_once_without_reaching_a_log() {
    let (log, _logging) = CapturedLog::start(tracing::Level::DEBUG);
    let token = TestCluster::builder().run(async |cluster| {
        let admin = cluster.client().await.admin();
        let orders = TopicName::from_static("orders");
        admin.create_topic(NewTopic::new(orders.clone()).partitions(3)).await.unwrap();
        admin.set_password(&ada(), PASSWORD).await.unwrap();
        let token = admin.create_token(&ada(), None, "").await.unwrap();
        assert!(!format!("{token:?}").contains(&token.token));

        for credentials in [Credentials::password("ada", PASSWORD), Credentials::token(&token.token)] {
            let client = connect(&cluster, credentials).await.unwrap();
            let producer = client.producer().build();
            for partition in 0..3 {
                producer.send(Record::new(orders.clone(), "x").partition(partition)).await.unwrap().await.unwrap();
            }
            assert_eq!(principal(&client).await, "User:ada");
        }

        assert_login_fails(&cluster, Credentials::password("ada", format!("{PASSWORD}!"))).await;
        assert_login_fails(&cluster, Credentials::password(PASSWORD, "ada")).await;
        assert_login_fails(&cluster, Credentials::token(format!("{}x", &token.token[..84]))).await;
        assert_login_fails(&cluster, Credentials::token(PASSWORD)).await;

        let anonymous = Client::builder().dialer(LoginListeners::of(&cluster)).bootstrap("node-1").name("a\nforged");
        assert!(anonymous.connect().await.unwrap_err().to_string().contains("login required"));
        token.token
    });

    let text = log.text();
    assert!(!text.contains(PASSWORD) && !text.contains(&token[21..80]) && !text.contains("\nforged"));
    for expected in [
        ["event=\"change\"", "password of ada"],
        ["event=\"login\" principal=\"User:ada\" address=\"10.0.0.9:5000\"", "mechanism=\"SCRAM-SHA-256\""],
        ["event=\"login\"", &token[4..20]],
        ["event=\"login_failed\"", "user=\"ada\" reason=\"wrong password\""],
        ["event=\"login_failed\"", "requires a login"],
    ] {
        let mut events = text.lines().filter(|line| line.contains("highwater::audit"));
        assert!(events.any(|line| expected.iter().all(|part| line.contains(part))), "no event has {expected:?}");
    }
}

#[test]
fn client_uses_sha_512_if_its_user_has_no_other_password() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let credential = scram::credential_from_password(ScramMechanism::Sha512, PASSWORD);
        let change = SecurityChange::SetCredential { user: ada(), credential };
        cluster.client().await.admin().alter_security(vec![change]).await.unwrap();
        assert_eq!(
            principal(&connect(&cluster, Credentials::password("ada", PASSWORD)).await.unwrap()).await,
            "User:ada"
        );
    });
}

#[test]
fn connections_end_within_a_second_when_their_credential_is_revoked() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let admin = cluster.client().await.admin();
        admin.set_password(&ada(), PASSWORD).await.unwrap();
        let token = admin.create_token(&ada(), None, "").await.unwrap();
        let by_token = connect(&cluster, Credentials::token(&token.token)).await.unwrap();
        let by_password = connect(&cluster, Credentials::password("ada", PASSWORD)).await.unwrap();
        let connections = || cluster.node(NodeId(1)).unwrap().gateway().connections();
        let before = connections();

        admin.revoke_token(token.id).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(connections(), before - 1);
        assert_eq!(by_token.admin().security().await.unwrap_err().code(), Some(ErrorCode::LOGIN_FAILED));

        // The response reaches the client before its connection ends.
        by_password.admin().set_password(&ada(), "another").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(connections(), before - 2);

        admin.set_user_disabled(&ada(), true).await.unwrap();
        assert_login_fails(&cluster, Credentials::password("ada", "another")).await;
    });
}

#[test]
fn producer_and_parked_consumer_report_a_revoked_login_instead_of_waiting() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let admin = cluster.client().await.admin();
        let orders = TopicName::from_static("orders");
        admin.create_topic(NewTopic::new(orders.clone())).await.unwrap();
        let token = admin.create_token(&ada(), None, "").await.unwrap();
        let client = connect(&cluster, Credentials::token(&token.token)).await.unwrap();
        let producer = client.producer().build();
        producer.send(Record::new(orders.clone(), "x")).await.unwrap().await.unwrap();
        let mut consumer = client.consumer().follow([orders.clone()], Position::Latest).await.unwrap();
        assert!(consumer.poll(Duration::from_secs(1)).await.unwrap().is_empty());

        admin.revoke_token(token.id).await.unwrap();
        let error = consumer.poll(Duration::from_secs(2)).await.unwrap_err();
        assert!(error.to_string().contains("login failed"), "{error}");

        let receipt = producer.send(Record::new(orders, "y")).await.unwrap();
        let error = timeout(Duration::from_secs(2), receipt).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("login failed"), "{error}");
    });
}

#[test]
fn worker_stops_with_an_error_when_its_login_is_revoked() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let admin = cluster.client().await.admin();
        let topic = NewTopic::new(TopicName::from_static("orders")).setting("queue.workers", "mode=any");
        admin.create_topic(topic).await.unwrap();
        let token = admin.create_token(&ada(), None, "").await.unwrap();
        let client = connect(&cluster, Credentials::token(&token.token)).await.unwrap();
        let mut jobs = client.worker("workers".parse().unwrap()).jobs().await.unwrap();
        sleep(Duration::from_secs(1)).await;

        admin.revoke_token(token.id).await.unwrap();
        let stopped = timeout(Duration::from_secs(3), jobs.next()).await.unwrap().unwrap();
        assert_eq!(stopped.err().unwrap().error_code(), Some(ErrorCode::LOGIN_FAILED));
    });
}

thread_local! {
    static JWKS_FILE: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

#[test]
fn connection_ends_when_its_jwt_expires_unless_the_client_has_a_new_one_of_the_same_user() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, Provider::key_set(&[&Provider::new(1)])).unwrap();
    JWKS_FILE.set(Some(file.path().into()));
    let with_oauth = |config: &mut config::Config| {
        config.oauth.jwks_file = JWKS_FILE.with_borrow(Clone::clone);
        config.oauth.issuer = Some("i".into());
        config.oauth.audience = Some("a".into());
    };

    TestCluster::builder().nodes(1).configure(with_oauth).run(async |cluster| {
        let (start_ms, started) = (cluster.now_ms(), Instant::now());
        let issue = move |user| Provider::new(1).issue(user, start_ms + started.elapsed().as_secs() * 1_000 + 10_000);
        let provider = |later_user| {
            Credentials::token_provider(move || async move {
                Ok(issue(if started.elapsed() < Duration::from_secs(2) { "ada" } else { later_user }))
            })
        };

        cluster.client().await.admin().users().await.unwrap();
        let refreshed = connect(&cluster, provider("ada")).await.unwrap();
        let switching = connect(&cluster, provider("bob")).await.unwrap();
        let _fixed = connect(&cluster, Credentials::token(issue("ada"))).await.unwrap();
        let connections = || cluster.node(NodeId(1)).unwrap().gateway().connections();
        sleep(Duration::from_secs(8)).await;
        let before = connections();

        sleep(Duration::from_secs(3)).await;
        // Both connections have ended, and the client that has a valid token has logged in anew.
        assert_eq!(
            (connections(), switching.stats().connections_lost, switching.stats().connections),
            (before - 1, 1, 2)
        );
        sleep(Duration::from_secs(30)).await;
        assert_eq!((principal(&refreshed).await.as_str(), refreshed.stats().connections), ("User:ada", 1));
    });
}

#[test]
fn failed_logins_look_the_same_for_unknown_users_and_are_throttled_by_address() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        cluster.client().await.admin().set_password(&ada(), PASSWORD).await.unwrap();
        let authenticator = cluster.node(NodeId(1)).unwrap().gateway().broker().authenticator();
        let start = |mechanism, channel, address| authenticator.start(mechanism, channel, &caller_at(address));

        let guess = async |user| {
            let mut exchange = start("SCRAM-SHA-256", Channel::Plaintext, "10.0.0.9:1").unwrap();
            let client = scram::Client::new(ScramMechanism::Sha256, user, "nonce".into());
            let Ok(Step::Challenge(challenge)) = exchange.step(&client.first_message()).await else { panic!("{user}") };
            let started = Instant::now();
            let proof = client.respond(&challenge, |_, _| vec![0; 32]).unwrap();
            (challenge.len(), exchange.step(&proof.message).await.err().unwrap(), started.elapsed().as_millis() / 50)
        };
        for attempt in 0..21 {
            let (known, unknown) = tokio::join!(guess("ada"), guess("eve"));
            assert_eq!(known, unknown);
            assert_eq!(known.1.error_code() == ErrorCode::LOGIN_THROTTLED, attempt == 20);
        }

        let plain = async |address| {
            let mut exchange = start("PLAIN", Channel::Encrypted, address).unwrap();
            exchange.step(format!("\0ada\0{PASSWORD}").as_bytes()).await.err().map(|error| error.error_code())
        };
        assert_eq!(plain("10.0.0.9:2").await, Some(ErrorCode::LOGIN_THROTTLED));
        assert_eq!(plain("10.0.0.8:1").await, None);
        sleep(Duration::from_secs(6)).await;
        assert_eq!(plain("10.0.0.9:3").await, None);

        for mechanism in ["PLAIN", "OAUTHBEARER", "GSSAPI"] {
            assert!(start(mechanism, Channel::Plaintext, "10.0.0.9:4").is_err());
        }
    });
}

#[test]
fn connection_that_does_not_complete_its_login_is_closed_and_gets_nothing_served() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let open = async || {
            let connection = LoginListeners::of(&cluster).open(NodeId(1));
            NativeClient { stream: connection.open().await.unwrap(), last_correlation_id: 0, connection }
        };
        let log_in =
            |data: &str| LogIn { mechanism: "SCRAM-SHA-256".into(), data: SecretText(data.into()), ..LogIn::default() };
        cluster.client().await.admin().users().await.unwrap();

        let mut client = open().await;
        client.request(log_in("n,,n=ada,r=x"), None).await;
        assert_eq!(client.request_error(api::Metadata::default(), None).await.0, Code::BadRequest);

        let mut client = open().await;
        for expected in [Code::Denied, Code::Denied, Code::BadRequest] {
            assert_eq!(client.request_error(log_in("x"), None).await.0, expected);
        }

        let mut client = open().await;
        let started = Instant::now();
        sleep(Duration::from_secs(9)).await;
        assert_eq!(client.request(log_in("n,,n=ada,r=x"), None).await.message.kind(), Kind::LoginChallenge);
        assert!(client.stream.receiver.receive().await.is_err());
        assert_eq!(started.elapsed().as_secs(), 10);
    });
}

struct HealthWithDetails;

impl Health for HealthWithDetails {
    fn liveness(&self) -> Result<(), String> {
        Ok(())
    }
    fn readiness(&self) -> Result<(), String> {
        Ok(())
    }
    fn warnings(&self) -> Vec<String> {
        vec!["payroll".into()]
    }
    fn safe_to_stop(&self) -> Result<(), String> {
        Err("payroll".into())
    }
    fn metrics(&self) -> String {
        "payroll 1\n".into()
    }
}

/// Returns the status of a response, and whether it names the topic `payroll`.
async fn get(
    mut stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    path: &str,
    authorization: &str,
) -> (u16, bool) {
    let header = if authorization.is_empty() { String::new() } else { format!("authorization: {authorization}\r\n") };
    stream.write_all(format!("GET {path} HTTP/1.0\r\n{header}\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    (response[9..12].parse().unwrap(), response.contains("payroll"))
}

#[tokio::test]
async fn http_metrics_need_a_permission_once_security_is_on_but_health_checks_do_not() {
    run_local(async {
        let node = TestNode::new(Env::real(), config::Pools::default()).await;
        let authority = tls::Authority::create("highwater", 100, Env::real().now_ms()).unwrap();
        let issued = authority.issue_node(NodeId(1), &[], 10).unwrap();
        let ca = authority.certificate_pem().to_owned();
        let pem = tls::Pem { ca, certificate: issued.certificate_pem, key: issued.key_pem };
        let certificates = Certificates::new(&config::Config::default(), Some(pem));

        let listen = async |listener: Listener| {
            node.gateway.listen_http(&listener, &certificates, Arc::new(HealthWithDetails)).await.unwrap().local_addr()
        };
        let plain = listener(ListenerKind::Http, [127, 0, 0, 1]);
        let open = listen(plain.clone()).await;
        let closed = listen(Listener { require_login: true, ..plain.clone() }).await;
        let mutual = listen(Listener { client_certificates: true, tls: Some(TlsMode::Required), ..plain }).await;
        let request = async |address: SocketAddr, path, authorization: &str| {
            get(TcpStream::connect(address).await.unwrap(), path, authorization).await
        };
        assert_eq!(request(open, "/metrics", "Bearer for-a-proxy").await, (200, true));
        assert_eq!(request(closed, "/metrics", "").await, (401, false));

        let admin = Client::builder().dialer(Arc::new(InProcess(node.gateway.clone()))).bootstrap("node-1");
        let admin = admin.connect().await.unwrap().admin();
        admin.set_password(&ada(), PASSWORD).await.unwrap();
        let token = admin.create_token(&ada(), None, "").await.unwrap().token;
        let powerless = admin.create_token(&"bob".parse().unwrap(), None, "").await.unwrap().token;
        let acl =
            Acl::allow(ada().into(), Operation::Describe, ResourceType::Cluster, PatternType::Literal, CLUSTER_NAME);
        admin.create_acls([acl]).await.unwrap();
        admin.set_security_mode(SecurityMode::Enforce).await.unwrap();

        let basic = |user: &str, password: &str| format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
        for (authorization, status) in [
            (String::new(), 401),
            (basic("ada", PASSWORD), 200),
            (basic("ada", "wrong"), 401),
            (basic("token", &token), 200),
            (basic("bob", &token), 401),
            (format!("bearer {token}"), 200),
            (format!("Bearer {powerless}"), 403),
            ("Basic ???".into(), 401),
        ] {
            assert_eq!(request(open, "/metrics", &authorization).await, (status, status == 200), "{authorization}");
        }

        for (path, status) in [("/health", 200), ("/health/ready", 200), ("/health/safe-to-stop", 503)] {
            assert_eq!(request(closed, path, "").await, (status, false));
        }
        assert_eq!(request(closed, "/health", &format!("Bearer {token}")).await, (200, true));

        let native = Listener { client_certificates: true, ..listener(ListenerKind::Native, [127, 0, 0, 1]) };
        let native = node.gateway.listen_native(&native, &certificates).unwrap();
        for (name, status) in [("ada", 200), ("bob", 403)] {
            let identity = authority.issue_client(name, 10).unwrap().identity().unwrap();
            let tls = tls::client_config(&authority.roots().unwrap(), Some(&identity)).unwrap();
            let connector = tokio_rustls::TlsConnector::from(Arc::new(tls.clone()));
            let stream = connector.connect("localhost".try_into().unwrap(), TcpStream::connect(mutual).await.unwrap());
            assert_eq!(get(stream.await.unwrap(), "/metrics", "").await.0, status);

            let builder = Client::builder().tls(tls).server_name("localhost").dial_timeout(Duration::from_secs(60));
            let builder = builder.bootstrap(native.local_addr().unwrap().to_string());
            let client = builder.clone().connect().await.unwrap();
            assert_eq!(principal(&client).await, format!("User:{name}"));

            admin.set_user_disabled(&name.parse().unwrap(), true).await.unwrap();
            let error = builder.connect().await.err().unwrap().to_string();
            assert!(error.contains("the user is disabled"), "{error}");
        }
    })
    .await;
}

struct InProcess(Gateway);

impl Dialer for InProcess {
    fn dial(&self, _: Option<NodeId>, _: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        Box::pin(std::future::ready(Ok(Arc::new(self.0.connect()) as Arc<dyn Connection>)))
    }
}

#[test]
fn creation_of_a_token_removes_those_that_expired_long_ago() {
    use highwater_protocol::limits::EXPIRED_TOKEN_KEPT_MS;
    TestCluster::builder().nodes(1).run(async |cluster| {
        let admin = cluster.client().await.admin();
        let day = Duration::from_secs(86_400);
        for (lifetime, description) in [(Some(day), "old"), (Some(3 * day), "recent"), (None, "lasting")] {
            admin.create_token(&ada(), lifetime, description).await.unwrap();
        }

        let node = cluster.node(NodeId(1)).unwrap();
        node.gateway().env().jump_clock((EXPIRED_TOKEN_KEPT_MS + 2 * 86_400_000).cast_signed());
        admin.create_token(&ada(), None, "new").await.unwrap();

        let mut listed: Vec<_> = admin.users().await.unwrap().tokens.into_iter().map(|it| it.description).collect();
        listed.sort();
        assert_eq!(listed, ["lasting", "new", "recent"]);
    });
}
