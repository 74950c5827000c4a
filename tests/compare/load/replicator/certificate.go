package replicator

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"time"
)

// NewCertificate returns a self-signed certificate for 127.0.0.1 and its key, in PEM format.
func NewCertificate() ([]byte, error) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, NotAfter: time.Now().Add(24 * time.Hour)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		return nil, err
	}
	key, err := x509.MarshalPKCS8PrivateKey(private)
	encoded := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})
	return append(encoded, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...), err
}

// TLSConfig returns the configuration for both sides of a link. It trusts only this certificate.
func TLSConfig(certificateAndKey []byte) (*tls.Config, error) {
	certificate, err := tls.X509KeyPair(certificateAndKey, certificateAndKey)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AddCert(certificate.Leaf)
	return &tls.Config{
		Certificates:                []tls.Certificate{certificate},
		RootCAs:                     roots,
		ServerName:                  "127.0.0.1",
		MinVersion:                  tls.VersionTLS13,
		DynamicRecordSizingDisabled: true,
	}, nil
}
