"""The two kinds of replica: a row store with its index, and an application's store, which each repair scans."""
