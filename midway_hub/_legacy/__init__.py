"""Code that only serves programs and files of earlier releases. Nothing else imports it, except on first use."""
