# Runs the Sidekiq job on standard input, which may wrap an Active Job. Usage: run_sidekiq.rb FILE
#
# FILE loads the application. If the job fails, its exception is the last line of the output.

# Sidekiq runs the application's `configure_server` blocks if this class exists.
module Sidekiq
  class CLI; end
end

begin
  require File.expand_path(ARGV.shift)
  require "sidekiq"

  job = Sidekiq.load_json($stdin.read)
  instance = Object.const_get(job.fetch("class")).new
  instance.jid = job["jid"]
  settings = Sidekiq.respond_to?(:default_configuration) ? Sidekiq.default_configuration : Sidekiq
  run = -> { settings.server_middleware.invoke(instance, job, job["queue"]) { instance.perform(*job["args"]) } }
  defined?(Rails.application) && Rails.application ? Rails.application.executor.wrap(&run) : run.call
rescue StandardError, ScriptError => error
  $stdout.flush
  warn error.backtrace
  abort "#{error.class}: #{error.message}".split.join(" ")
end
