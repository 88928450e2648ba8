package flexlog_test

import (
	"path/filepath"
	"testing"

	"flexlog"
	"flexlog/internal/testnode"
)

func TestTokensAndCertificates(t *testing.T) {
	for _, transport := range []string{"tls", "quic"} {
		t.Run(transport, func(t *testing.T) {
			node := testnode.New(t)
			file := func(name string) string { return filepath.Join(node.Dir, name) }
			node.Run("cert", "init", "--dir", "certs")
			node.Run("cert", "init", "--dir", "other")
			node.Run("cert", "issue", "root", "--dir", "certs")
			node.Run("cert", "issue", "shop", "--client", "--dir", "certs")
			node.Start("--certs", "certs", "--transport", transport, "--access", "rights")
			ca := file("certs/ca.pem")
			admin := []string{"--cluster", node.Address, "--ca", ca, "--token-file", "flexlog-data/node.key"}
			node.Run(append([]string{"role", "grant", "shop", "read,append", "orders"}, admin...)...)
			token := node.Run(append([]string{"token", "create", "shop"}, admin...)...)

			for _, options := range []flexlog.Options{
				{CA: ca, Token: token},
				{CA: ca, Cert: file("certs/shop.pem"), Key: file("certs/shop.key")},
			} {
				client, log := node.Connect(&options)
				number := must(log.Append(ctx, nil))
				fails(t, flexlog.ErrDenied, errorOf(log.Trim(ctx, number)))
				fails(t, flexlog.ErrDenied, errorOf(client.Color(ctx, "salaries")))
			}
			for options, kind := range map[flexlog.Options]error{
				{CA: ca, Token: "wrong"}:                 flexlog.ErrUnauthenticated,
				{CA: file("other/ca.pem"), Token: token}: flexlog.ErrFailed,
				{CA: file("missing.pem")}:                flexlog.ErrInvalid,
				{Cert: file("certs/shop.pem")}:           flexlog.ErrInvalid,
			} {
				fails(t, kind, errorOf(flexlog.Connect(ctx, node.Address, &options)))
			}
		})
	}
}
