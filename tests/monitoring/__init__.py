"""Tests of the files in `packaging/monitoring/`, with the real promtool and HAProxy."""
