//! Tests of native clients over QUIC and TCP, with sockets on loopback.

use super::*;
use highwater_client::{Client, ConnectError, Credentials, Record, Transport};
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream, UdpSocket};

/// Binds a port for both protocols. The one that the kernel chooses for either may be in use for the other.
async fn bind_tcp_and_udp() -> (TcpListener, UdpSocket) {
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
            return (listener, socket);
        }
    }
}

/// Returns an address that forwards TCP to `node`, and drops UDP.
async fn without_udp(node: SocketAddr) -> SocketAddr {
    let (listener, black_hole) = bind_tcp_and_udp().await;
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let _black_hole = black_hole;
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(node).await?).await
            });
        }
    });
    address
}

#[tokio::test]
async fn client_falls_back_to_tcp_and_gets_the_same_records_logins_and_errors() {
    run_local(async {
        let node = TestNode::new(Env::real(), config::Pools::default()).await;
        let cluster = config::Config::default().cluster.name;
        let authority = tls::Authority::create(&cluster, 100, Env::real().now_ms()).unwrap();
        let listen = async |change: fn(&mut Listener)| {
            let mut config = listener(ListenerKind::Native, [127, 0, 0, 1]);
            config.bind = bind_tcp_and_udp().await.0.local_addr().unwrap();
            change(&mut config);
            let native = node.gateway.listen_native(&config, &certificates_of(&cluster, &authority)).unwrap();
            let builder = Client::builder().bootstrap(without_udp(native.local_addr().unwrap()).await.to_string());
            builder.roots(authority.roots().unwrap()).server_name("localhost").dial_timeout(Duration::from_secs(30))
        };
        let reason = |result: Result<Client, ConnectError>| result.unwrap_err().to_string();

        let open = listen(|_| ()).await;
        let client = open.clone().connect().await.unwrap();
        let record = Record::new("orders".parse::<highwater_protocol::types::TopicName>().unwrap(), vec![7; 900_000]);
        assert_eq!(client.producer().build().send(record).await.unwrap().await.unwrap().offset, Some(0));
        assert!(
            open.clone().transport(Transport::Quic).dial_timeout(Duration::from_millis(600)).connect().await.is_err()
        );

        let stranger = tls::Authority::create("test", 100, Env::real().now_ms()).unwrap();
        assert!(reason(open.roots(stranger.roots().unwrap()).connect().await).contains("certificate"));

        let guarded = listen(|it| it.client_certificates = true).await.transport(Transport::Tcp);
        assert!(reason(guarded.clone().connect().await).contains(quic::CERTIFICATE_REQUIRED_MESSAGE));
        let identity = authority.issue_client("shop", 10).unwrap().identity().unwrap();
        let admin = guarded.identity(identity).connect().await.unwrap().admin();
        assert_eq!(admin.security().await.unwrap().principal.to_string(), "User:shop");

        let with_login = listen(|it| it.require_login = true).await.transport(Transport::Tcp);
        assert!(reason(with_login.clone().connect().await).contains("login required"));
        assert!(
            reason(with_login.credentials(Credentials::password("a", "b")).connect().await)
                .contains("invalid credentials")
        );

        let closed = listen(|it| it.tcp = false).await.transport(Transport::Tcp);
        assert!(reason(closed.connect().await).contains("over TCP"));
    })
    .await;
}
