package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// login translates the variable LOGIN.
func login() (options []kgo.Opt) {
	var settings map[string]string
	if text, isSet := os.LookupEnv("LOGIN"); isSet {
		check(json.Unmarshal([]byte(text), &settings))
	}

	if settings["ca"] != "" {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(settings["ca"])))
		if settings["certificate"] != "" {
			config.Certificates = append(config.Certificates, must(tls.LoadX509KeyPair(settings["certificate"], settings["key"])))
		}
		options = append(options, kgo.DialTLSConfig(config))
	}

	user, password := settings["user"], settings["password"]
	switch settings["mechanism"] {
	case "SCRAM-SHA-256":
		options = append(options, kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha256Mechanism()))
	case "SCRAM-SHA-512":
		options = append(options, kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha512Mechanism()))
	case "PLAIN":
		options = append(options, kgo.SASL(plain.Auth{User: user, Pass: password}.AsMechanism()))
	case "OAUTHBEARER":
		options = append(options, kgo.SASL(oauth.Oauth(func(context.Context) (oauth.Auth, error) {
			token, err := os.ReadFile(settings["token_file"])
			return oauth.Auth{Token: string(token)}, err
		})))
	}
	return options
}
