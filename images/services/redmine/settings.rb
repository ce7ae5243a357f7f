# Redmine loads this file with its configuration.

# A cache in files would be state outside the stores.
config.before_initialize { |application| application.config.cache_store = :null_store }
# Run background jobs inside their request. A domain has no network, so mail is discarded.
config.active_job.queue_adapter = :inline
config.action_mailer.perform_deliveries = false
config.logger = Logger.new($stderr)
config.log_level = :warn
