"""The places where results go: JSON lines, an MQTT broker and a webhook."""
