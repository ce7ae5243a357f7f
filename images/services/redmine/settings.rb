# Redmine loads this file with its configuration.

# A cache in files would be state outside the stores.
config.before_initialize { |application| application.config.cache_store = :null_store }
# Run background jobs inside their request.
config.active_job.queue_adapter = :inline
# Rails sends mail to localhost:25 by default, which leads to the outbox.
config.action_mailer.perform_deliveries = true
config.logger = Logger.new($stderr)
config.log_level = :warn
