# The shop of ../visit.rs, on Rails with Devise. Run it with Puma.

ENV["RAILS_ENV"] = "production"
ENV["DATABASE_URL"] = "sqlite3:#{ENV.fetch("SHOP_DIR")}/users.db"

require "rails"
require "active_record/railtie"
require "action_controller/railtie"
require "devise"
require "devise/orm/active_record"

class Shop < Rails::Application
  config.load_defaults 6.1
  config.root = ENV.fetch("SHOP_DIR")
  config.eager_load = false
  config.logger = Logger.new($stderr, level: :error)
  config.log_level = :error
  config.secret_key_base = "used-only-by-the-tests-and-therefore-not-secret"

  # Devise would miss routes that are appended or drawn later.
  routes.prepend do
    devise_for :users
    root "shop#page"
    get "/health", to: proc { [200, {}, []] }
    get "/me", to: "shop#me"
    post "/api/payments", to: "shop#pay"
  end
end

Devise.authentication_keys = [:username]
Devise.stretches = 1

class User < ActiveRecord::Base
  devise :database_authenticatable
end

Shop.initialize!
User.connection.create_table(:users) { |table| table.string :username, :encrypted_password }
%w[alice bob].each { |name| User.create!(username: name, password: "password") }

class ApplicationController < ActionController::Base
  respond_to :json
end

class ShopController < ApplicationController
  before_action :authenticate_user!, except: :page

  # A real page has this token in a meta tag.
  def page
    render json: { csrf_token: form_authenticity_token }
  end

  def me
    render json: { id: current_user.id }
  end

  def pay
    return render json: { error: "postcode" }, status: 422 unless params[:postcode].match?(/\A\d{5}\z/)
    return render json: { error: "declined" }, status: 402 if params[:card] == "declined"

    payment = { id: SecureRandom.uuid, user: current_user.username, order_id: params[:order_id] }
    File.write(Rails.root.join("payments"), "#{payment.to_json}\n", mode: "a")
    render json: payment, status: 201
  end
end

run Shop
