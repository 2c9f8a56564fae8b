package rig

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"
)

// Certificates are the PEM files of an authority, of a server on loopback and of a client.
type Certificates struct {
	Authority             string
	ServerCert, ServerKey string
	ClientCert, ClientKey string
	Client                *tls.Config
}

// NewCertificates writes the files into the site's folder.
func NewCertificates(site *Site) (*Certificates, error) {
	authority, err := issue(site, "authority", nil)
	if err != nil {
		return nil, err
	}
	if _, err := issue(site, "server", authority); err != nil {
		return nil, err
	}
	client, err := issue(site, "client", authority)
	if err != nil {
		return nil, err
	}
	trusted := x509.NewCertPool()
	trusted.AddCert(authority.Leaf)
	return &Certificates{
		Authority:  site.Path("authority.crt"),
		ServerCert: site.Path("server.crt"), ServerKey: site.Path("server.key"),
		ClientCert: site.Path("client.crt"), ClientKey: site.Path("client.key"),
		Client: &tls.Config{RootCAs: trusted, Certificates: []tls.Certificate{*client}},
	}, nil
}

// issue writes NAME.crt and NAME.key. Without an issuer it makes an authority.
func issue(site *Site, name string, issuer *tls.Certificate) (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject:               pkix.Name{CommonName: name},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().AddDate(1, 0, 0),
		BasicConstraintsValid: true,
	}
	if issuer == nil {
		template.IsCA, template.KeyUsage = true, x509.KeyUsageCertSign
		issuer = &tls.Certificate{Leaf: template, PrivateKey: key}
	} else {
		template.KeyUsage = x509.KeyUsageDigitalSignature
		template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
		template.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)}
	}
	signed, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, &key.PublicKey, issuer.PrivateKey)
	if err != nil {
		return nil, err
	}
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	files := map[string]*pem.Block{".crt": {Type: "CERTIFICATE", Bytes: signed}, ".key": {Type: "PRIVATE KEY", Bytes: secret}}
	for ending, block := range files {
		if err := os.WriteFile(site.Path(name+ending), pem.EncodeToMemory(block), 0o600); err != nil {
			return nil, err
		}
	}
	pair, err := tls.LoadX509KeyPair(site.Path(name+".crt"), site.Path(name+".key"))
	return &pair, err
}

// fetch gets a page over a connection of its own, which does not stay open.
func fetch(ctx context.Context, url string, config *tls.Config) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	response, err := (&http.Transport{TLSClientConfig: config, DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", url, response.Status)
	}
	return io.ReadAll(response.Body)
}
