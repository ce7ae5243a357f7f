# A Rails application whose Active Job appends a line to a file. As a program, it queues one: TEXT [SECONDS]
require "logger"
require "rails"
require "active_job/railtie"
require "sidekiq"

class Application < Rails::Application
  config.eager_load = false
  config.logger = Logger.new(File::NULL)
  config.cache_store = :null_store
  config.secret_key_base = "unused"
  config.active_job.queue_adapter = :sidekiq
end
Rails.env = "production"
Application.initialize!

class NoteJob < ActiveJob::Base
  retry_on IOError, wait: 30

  def perform(text)
    raise IOError if text == "retry" && executions == 1

    File.write("#{ENV["NOTES"]}/log", "#{text} #{SecureRandom.uuid} #{Time.now.to_f}\n", mode: "a")
    raise ArgumentError, "cannot use #{Object.new}" if text == "raise" && !File.exist?("#{ENV["NOTES"]}/repaired")
  end
end

if $PROGRAM_NAME == __FILE__
  (ARGV[1] ? NoteJob.set(wait: ARGV[1].to_i) : NoteJob).perform_later(ARGV[0])
end
