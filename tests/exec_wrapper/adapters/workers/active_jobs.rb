# An Active Job on Sidekiq, which appends a line to a file. As a program, this file queues one: TEXT [SECONDS]
require "logger"
require "active_job"
require "sidekiq"

ActiveJob::Base.queue_adapter = :sidekiq
ActiveJob::Base.logger = Logger.new(File::NULL)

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
